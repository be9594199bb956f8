# What Prometheus does with our rules: promtool test rules tests/deploy/alerts_test.yml
rule_files: [../../cloud/chart/monitoring/alerts.yml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      - series: 'hetertrain_alerts{code="job_failed",severity="critical"}'
        values: '0 0 1x20'
      - series: 'hetertrain_alerts{code="disk_low",severity="warning"}'
        values: '1x30'
      - series: 'hetertrain_alerts{code="no_job",severity="info"}'
        values: '1x30'
      - series: 'up{job="hetertrain",instance="cloud:8443"}'
        values: '1x4 0x20'
    alert_rule_test:
      - eval_time: 90s
        alertname: HetertrainCritical
        exp_alerts: []
      - eval_time: 3m
        alertname: HetertrainCritical
        exp_alerts:
          - exp_labels: {severity: critical, code: job_failed}
            exp_annotations: {summary: "Heter-Train requires attention now: job_failed"}
      - eval_time: 11m
        alertname: HetertrainWarning
        exp_alerts:
          - exp_labels: {severity: warning, code: disk_low}
            exp_annotations: {summary: "Heter-Train requires attention soon: disk_low"}
      - eval_time: 6m
        alertname: HetertrainControlPlaneDown
        exp_alerts:
          - exp_labels: {severity: critical, job: hetertrain, instance: "cloud:8443"}
            exp_annotations: {summary: "The control plane at cloud:8443 does not answer"}
      - eval_time: 6m
        alertname: HetertrainControlPlaneMissing
        exp_alerts: []
  # Two replicas report each cell, and no control plane is a target.
  - interval: 30s
    input_series:
      - {series: 'hetertrain_cell_up{namespace="fleet",cell="a",instance="1"}', values: '0x20'}
      - {series: 'hetertrain_cell_up{namespace="fleet",cell="a",instance="2"}', values: '0x20'}
      - {series: 'hetertrain_cell_up{namespace="fleet",cell="b",instance="1"}', values: '1x20'}
      - {series: 'hetertrain_cell_backlog_updates{namespace="fleet",cell="a",instance="1"}', values: '3x20'}
      - {series: 'hetertrain_cell_backlog_updates{namespace="fleet",cell="b",instance="1"}', values: '3x20'}
    alert_rule_test:
      - eval_time: 3m
        alertname: HetertrainControlPlaneMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: hetertrain}
            exp_annotations: {summary: "Prometheus finds no control plane"}
      - eval_time: 6m
        alertname: HetertrainCellDown
        exp_alerts:
          - exp_labels: {severity: warning, namespace: fleet, cell: a}
            exp_annotations: {summary: "The shard a is down: start it, or run hetertrain shard remove"}
      - eval_time: 6m
        alertname: HetertrainBacklogStranded
        exp_alerts:
          - exp_labels: {severity: warning, namespace: fleet, cell: a}
            exp_annotations: {summary: "The shard a is down with acknowledged updates: keep its volume, and start it"}
