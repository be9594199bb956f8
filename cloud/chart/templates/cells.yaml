{{- $own := .Values.cells -}}
{{- $name := printf "%s-cell" (include "hetertrain.name" .) -}}
{{- if and $own.addresses (lt (len $own.addresses) (int $own.replicas)) }}
{{- fail (printf "cells.addresses has %d entries for %d cells" (len $own.addresses) (int $own.replicas)) }}
{{- end -}}
{{- $ours := dict
  "node" "$(POD_NAME)"
  "control_url" (include "hetertrain.controlUrl" .)
  "claim_file" "/secrets/claim/claim"
  "state_directory" "/data"
  "listen_host" "0.0.0.0"
  "listen_port" 8883
  "probe_port" 8080
  "advertised_host" ""
  "advertised_port" $own.service.port
  "broker_host" (include "hetertrain.brokerHost" .)
  "broker_port" .Values.broker.service.port
  "drain_seconds" $own.drainSeconds
-}}
{{- $files := dict -}}
{{- range $ordinal := until (int $own.replicas) }}
{{- $node := printf "%s-%d" $name $ordinal }}
{{- $address := "" }}
{{- if $own.addresses }}{{ $address = index $own.addresses $ordinal }}{{ end }}
{{- $host := replace "{node}" $node $own.host | default $address | default (printf "%s.%s.svc" $node $.Release.Namespace) }}
{{- $_ := set $files (printf "%s.toml" $node) (printf "[cell]\nadvertised_host = %q\n" $host) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $node }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "hetertrain.labels" (list $ "cell") | nindent 4 }}
  annotations: {{ toJson $own.service.annotations | replace "{node}" $node }}
spec:
  type: {{ $own.service.type }}
  {{- with $address }}
  {{ ternary "loadBalancerIP" "clusterIP" (eq $own.service.type "LoadBalancer") }}: {{ quote . }}
  {{- end }}
  {{- if eq $own.service.type "LoadBalancer" }}
  externalTrafficPolicy: {{ $own.service.externalTrafficPolicy | default "Cluster" }}
  {{- end }}
  # The signed list of cells says where vehicles go; a draining cell must stay reachable.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $node }}
  ports:
    - {name: mqtts, port: {{ $own.service.port }}, targetPort: mqtts}
---
{{- end }}
# Each pod mounts its own entry, so that scaling restarts no other cell.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "hetertrain.metadata" (list . "cell") | nindent 2 }}
data: {{ toJson $files }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "hetertrain.metadata" (list . "cell") | nindent 2 }}
spec:
  replicas: {{ $own.replicas }}
  serviceName: {{ $name }}
  # A lost cell must not keep the others from restarting.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "hetertrain.selector" (list . "cell") | nindent 6 }}
  template:
    metadata: {{- include "hetertrain.podMetadata" (list . "cell" (list $own.host $own.addresses | toJson)) | nindent 6 }}
    spec:
      {{- include "hetertrain.pod" (list . "cell" $own list) | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $own.drainSeconds 30 }}
      containers:
        - name: cell
          {{- include "hetertrain.container" (list . "hetertrain" $own.resources) | nindent 10 }}
          args: [shard, --config, /etc/hetertrain/cell.toml, --log-json]
          env: {{- include "hetertrain.env" (list . "cell" $ours $own.settings) | nindent 12 }}
          ports:
            - {name: mqtts, containerPort: 8883}
            - {name: probes, containerPort: 8080}
          {{- include "hetertrain.probes" (list "HTTP" "probes" "/readyz") | nindent 10 }}
          volumeMounts:
            {{- include "hetertrain.mounts" . | nindent 12 }}
            - {name: data, mountPath: /data}
            - {name: claim, mountPath: /secrets/claim, readOnly: true}
            - {name: host, mountPath: /etc/hetertrain/cell.toml, subPathExpr: $(POD_NAME).toml, readOnly: true}
      volumes:
        {{- include "hetertrain.volumes" . | nindent 8 }}
        {{- include "hetertrain.secretVolume" (list "claim" $own.claimSecret) | nindent 8 }}
        - {name: host, configMap: {name: {{ $name }}}}
  volumeClaimTemplates: {{- include "hetertrain.claim" (list "data" $own.storage) | nindent 4 }}
---
{{ include "hetertrain.headless" (list . "cell") }}
---
{{ include "hetertrain.budget" (list . "cell") }}
