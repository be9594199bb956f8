{{- $own := .Values.broker -}}
{{- $hosts := list (include "hetertrain.brokerHost" .) $own.host | compact | uniq -}}
{{- $leaving := list -}}
{{- range list "not-ready" "unreachable" }}
{{- $leaving = append $leaving (dict "key" (printf "node.kubernetes.io/%s" .) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" $own.failoverSeconds) }}
{{- end -}}
# The broker stores nothing, so it has no volume and can start on any machine. It has no disruption
# budget either: for a single pod, that could only block a machine's drain.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "hetertrain.metadata" (list . "broker") | nindent 2 }}
spec:
  replicas: 1
  # Two brokers would split the fleet, so there is one. In an upgrade the old one serves until the
  # new one listens, and then ends at once: whoever has just reached it connects again.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "hetertrain.selector" (list . "broker") | nindent 6 }}
  template:
    metadata: {{- include "hetertrain.podMetadata" (list . "broker" "") | nindent 6 }}
    spec:
      {{- include "hetertrain.pod" (list . "broker" $own $leaving) | nindent 6 }}
      terminationGracePeriodSeconds: 10
      initContainers:
        # The only container here that sees the CA's key; it ends before the broker listens.
        - name: credential
          {{- include "hetertrain.container" (list . "hetertrain" $own.renewalResources) | nindent 10 }}
          args: [broker, files, --to, /credential, --broker-hosts, {{ join "," $hosts | quote }}]
          env: {{- include "hetertrain.env" (list . "cloud" (dict "state_directory" "/tmp" "authority_directory" "/secrets/authority" "hosts" (append .Values.control.hosts (include "hetertrain.controlHost" .) | join ",")) dict) | nindent 12 }}
          volumeMounts:
            {{- include "hetertrain.mounts" . | nindent 12 }}
            - {name: authority, mountPath: /secrets/authority, readOnly: true}
            - {name: credential, mountPath: /credential}
      containers:
        # It starts once the fleet's access rights are there, so it never refuses a node for their lack.
        - name: mosquitto
          {{- include "hetertrain.container" (list . "broker" $own.resources) | nindent 10 }}
          ports:
            - {name: mqtts, containerPort: 8883}
          # 22B3 is port 8883, and 0A means listening. A TCP probe would be logged as a failed handshake.
          {{- $listens := `exec: {command: [grep, -qsE, ":22B3 0+:0000 0A ", /proc/net/tcp, /proc/net/tcp6]}` }}
          startupProbe: { {{- $listens }}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 330}
          livenessProbe: { {{- $listens }}, periodSeconds: 20, timeoutSeconds: 10}
          readinessProbe: { {{- $listens }}, periodSeconds: 10, timeoutSeconds: 10}
          volumeMounts:
            - {name: files, mountPath: /etc/mosquitto/hetertrain}
        - name: renewal
          {{- include "hetertrain.container" (list . "hetertrain" $own.renewalResources) | nindent 10 }}
          args:
            - broker
            - renew
            - --url={{ include "hetertrain.controlUrl" . }}
            - --credential-directory=/credential
            - --directory=/broker
            - --every-seconds=300
            - --no-reload
            - --log-json
          env: {{- include "hetertrain.env" (list . "" dict dict) | nindent 12 }}
          volumeMounts:
            {{- include "hetertrain.mounts" . | nindent 12 }}
            - {name: credential, mountPath: /credential, readOnly: true}
            - {name: files, mountPath: /broker}
      volumes:
        {{- include "hetertrain.volumes" . | nindent 8 }}
        {{- include "hetertrain.secretVolume" (list "authority" .Values.authority.secret) | nindent 8 }}
        - {name: credential, emptyDir: {medium: Memory}}
        - {name: files, emptyDir: {medium: Memory}}
---
{{ include "hetertrain.service" (list . "broker" $own.service "mqtts") }}
