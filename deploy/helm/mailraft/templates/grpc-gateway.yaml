{{- /* The gRPC listener needs the key of a node, so it runs where mail clients cannot reach it. */}}
{{- define "mailraft.grpcGatewayPod" -}}
{{- $gateway := .root.Values.gateway -}}
container:
  args: [gateway, --config=/etc/mailraft/settings/mailraft.toml]
ports: {grpc: 7400}
env:
  - name: POD_IP
    valueFrom:
      fieldRef: {fieldPath: status.podIP}
  - name: MAILRAFT_GRPC_ADVERTISE_ADDRESS
    value: $(POD_IP):7400
  {{- with $gateway.env }}{{ toYaml . | nindent 2 }}{{ end }}
envFrom: {{ toJson $gateway.envFrom }}
volumes: {{ toJson $gateway.extraVolumes }}
volumeMounts: {{ toJson $gateway.extraVolumeMounts }}
settings:
  server: {{ include "mailraft.seeds" .root }}
  zone: {{ quote .zone }}
  grpc_address: 0.0.0.0:7400
  grpc_certificate: node
defaults:
  {{- range $name, $value := $gateway.settings }}
  {{- if not (regexMatch "^(imap|jmap|pop3|managesieve|lmtp|postfix|tls|proxy_protocol|memory_budget)" $name) }}
  {{ $name }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
secrets:
  certs/gateway: {{ include "mailraft.name" .root }}-gateway
  certs/node: {{ include "mailraft.name" .root }}-node
{{- end }}

{{- range include "mailraft.zones" . | fromJsonArray }}
{{- $gateway := dict "root" $ "component" "grpc-gateway" "zone" .name "values" $.Values.grpcGateway }}
{{- include "mailraft.deployment" (set $gateway "pod" (include "mailraft.grpcGatewayPod" $gateway)) }}
{{- end }}
{{- $all := dict "root" . "component" "grpc-gateway" }}
{{- include "mailraft.disruptionBudget" $all }}
{{- /* An inherited variable may open a listener that authenticates nobody, such as that for LMTP. */}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "mailraft.metadata" $all | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "mailraft.labels" $all | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}, {port: 8080}, {port: 9400}]
