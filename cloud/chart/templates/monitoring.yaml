{{- $own := .Values.monitoring -}}
{{- $metadata := merge (include "hetertrain.metadata" (list . "monitoring") | fromYaml) (dict "labels" $own.labels) -}}
{{- if $own.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{ toJson $metadata }}
spec:
  selector:
    matchLabels: {{- include "hetertrain.selector" (list . "control") | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      # The label `job` of our metrics names a training job.
      honorLabels: true
      authorization:
        credentials: {name: {{ quote $own.secret }}, key: token}
      tlsConfig:
        serverName: {{ include "hetertrain.controlHost" . | quote }}
        ca:
          secret: {name: {{ quote .Values.authority.secret }}, key: authority.crt}
      relabelings:
        - {targetLabel: job, replacement: hetertrain}
{{- end }}
{{- if $own.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec: {{- .Files.Get "monitoring/alerts.yml" | nindent 2 }}
{{- end }}
{{- if $own.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{ merge (deepCopy $metadata) (dict "labels" (dict "grafana_dashboard" "1")) | toJson }}
data:
  hetertrain.json: {{ .Files.Get "monitoring/dashboard.json" | quote }}
{{- end }}
