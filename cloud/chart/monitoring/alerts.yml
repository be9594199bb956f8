# What Prometheus tells Alertmanager about, with Compose and with the chart. The control plane itself
# decides what needs attention; `hetertrain alerts` and the console say what to do about each code.
# Each of its replicas reports the whole fleet, hence `max`.
groups:
  - name: hetertrain
    rules:
      - alert: HetertrainCritical
        expr: max by (namespace, code) (hetertrain_alerts{severity="critical"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Heter-Train requires attention now: {{ $labels.code }}"
      - alert: HetertrainWarning
        expr: max by (namespace, code) (hetertrain_alerts{severity="warning"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Heter-Train requires attention soon: {{ $labels.code }}"
      - alert: HetertrainControlPlaneDown
        expr: up{job="hetertrain"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The control plane at {{ $labels.instance }} does not answer"
      # In Kubernetes a pod that is gone is no target, so it is never down.
      - alert: HetertrainControlPlaneMissing
        expr: absent(up{job="hetertrain"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no control plane"
      - alert: HetertrainCellDown
        expr: max by (namespace, cell) (hetertrain_cell_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The shard {{ $labels.cell }} is down: start it, or run hetertrain shard remove"
      - alert: HetertrainBacklogStranded
        expr: max by (namespace, cell) (hetertrain_cell_backlog_updates) > 0 and max by (namespace, cell) (hetertrain_cell_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The shard {{ $labels.cell }} is down with acknowledged updates: keep its volume, and start it"
