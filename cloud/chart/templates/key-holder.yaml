{{- $own := .Values.keyHolder -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "hetertrain.metadata" (list . "key-holders") | nindent 2 }}
data:
  key-holders.toml: |
    # The key holders that the cloud can reach.
    {{- range $name, $holder := include "hetertrain.keyHolders" . | fromYaml }}
    [{{ $name }}]
    token_file = "{{ $name }}.token"
    {{- range $key, $value := omit $holder "secret" }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
{{- if $own.enabled }}
{{- $ours := dict
  "state_directory" "/data"
  "witness_file" "/witness/key-holder.witness"
  "cloud_token_file" "/secrets/token/token"
  "listen_host" "0.0.0.0"
  "listen_port" 8444
}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "hetertrain.metadata" (list . "key-holder") | nindent 2 }}
spec:
  # One ledger: a second would let reports be opened twice.
  replicas: 1
  serviceName: {{ include "hetertrain.name" . }}-key-holder
  selector:
    matchLabels: {{- include "hetertrain.selector" (list . "key-holder") | nindent 6 }}
  template:
    metadata: {{- include "hetertrain.podMetadata" (list . "key-holder" "") | nindent 6 }}
    spec:
      {{- include "hetertrain.pod" (list . "key-holder" $own list) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      containers:
        - name: key-holder
          {{- include "hetertrain.container" (list . "keyHolder" $own.resources) | nindent 10 }}
          args: [key-holder, --log-json]
          env: {{- include "hetertrain.env" (list . "key_holder" $ours $own.settings) | nindent 12 }}
          ports:
            - {name: https, containerPort: 8444}
          {{- include "hetertrain.probes" (list "HTTPS" "https" "/healthz") | nindent 10 }}
          volumeMounts:
            {{- include "hetertrain.mounts" . | nindent 12 }}
            - {name: data, mountPath: /data}
            - {name: witness, mountPath: /witness}
            - {name: token, mountPath: /secrets/token, readOnly: true}
      volumes:
        {{- include "hetertrain.volumes" . | nindent 8 }}
        {{- include "hetertrain.secretVolume" (list "token" $own.secret) | nindent 8 }}
  volumeClaimTemplates:
    {{- include "hetertrain.claim" (list "data" $own.storage) | nindent 4 }}
    {{- include "hetertrain.claim" (list "witness" $own.witnessStorage) | nindent 4 }}
---
{{ include "hetertrain.service" (list . "key-holder" (merge (dict "type" "ClusterIP" "port" 8444) $own.service) "https") }}
{{- end }}
