{{- $own := .Values.aggregators -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "hetertrain.metadata" (list . "aggregators") | nindent 2 }}
spec:
  replicas: {{ $own.replicas }}
  serviceName: {{ include "hetertrain.name" . }}-aggregators
  # Each has jobs of its own, so none waits for another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "hetertrain.selector" (list . "aggregators") | nindent 6 }}
  template:
    metadata: {{- include "hetertrain.podMetadata" (list . "aggregators" "") | nindent 6 }}
    spec:
      {{- include "hetertrain.pod" (list . "aggregators" $own list) | nindent 6 }}
      # A kill loses nothing: what is acknowledged is in the journal.
      terminationGracePeriodSeconds: 30
      containers:
        - name: aggregators
          {{- include "hetertrain.container" (list . "hetertrain" $own.resources) | nindent 10 }}
          args: [cloud, --log-json]
          env: {{- include "hetertrain.cloudEnv" (list . "aggregators") | nindent 12 }}
          ports:
            - {name: probes, containerPort: 8080}
          {{- include "hetertrain.probes" (list "HTTP" "probes" "/readyz") | nindent 10 }}
          volumeMounts: {{- include "hetertrain.cloudMounts" . | nindent 12 }}
      volumes: {{- include "hetertrain.cloudVolumes" . | nindent 8 }}
  volumeClaimTemplates: {{- include "hetertrain.claim" (list "data" $own.storage) | nindent 4 }}
---
{{ include "hetertrain.headless" (list . "aggregators") }}
---
{{ include "hetertrain.budget" (list . "aggregators") }}
