{{- define "mailraft.gatewayPod" -}}
{{- $secret := printf "%s-gateway" (include "mailraft.name" .root) -}}
container:
  args: [gateway, --config=/etc/mailraft/settings/mailraft.toml]
ports: {{ toJson .ports }}
settings:
  server: {{ include "mailraft.seeds" .root }}
  zone: {{ quote .zone }}
  tls_certificate: /etc/mailraft/tls/tls.crt
  tls_key: /etc/mailraft/tls/tls.key
  {{- range $name, $port := .ports }}
  {{ replace "-" "_" $name }}_address: 0.0.0.0:{{ $port }}
  {{- end }}
defaults:
  publish_address_settings: true
secrets:
  certs: {{ $secret }}
  tls: {{ .values.tlsSecret | default $secret | quote }}
{{- end }}

{{- $all := dict "root" . "component" "gateway" }}
{{- $mailPorts := dict "imap" 1143 "imaps" 1993 "pop3" 1110 "pop3s" 1995 "managesieve" 4190 }}
{{- if .Values.gateway.jmap }}{{ $_ := set $mailPorts "jmaps" 8443 }}{{ end }}
{{- $postfixPorts := dict }}
{{- if .Values.gateway.postfixPeers }}
{{- if not .Values.gateway.settings.domains }}
{{- fail "gateway.settings.domains is required with gateway.postfixPeers" }}
{{- end }}
{{- $postfixPorts = dict "lmtp" 2424 "postfix-maps" 2425 "postfix-sasl" 2426 "postfix-policy" 2427 }}
{{- /* This Service is separate, so that the load balancer for mail clients never has these ports. */}}
{{- include "mailraft.service" (dict "root" . "component" "gateway" "suffix" "postfix" "service" dict "ports" $postfixPorts) }}
{{- end }}
{{- range include "mailraft.zones" . | fromJsonArray }}
{{- $gateway := dict "root" $ "component" "gateway" "zone" .name "values" $.Values.gateway "ports" (merge dict $mailPorts $postfixPorts) }}
{{- include "mailraft.deployment" (set $gateway "pod" (include "mailraft.gatewayPod" $gateway)) }}
{{- end }}
{{- include "mailraft.disruptionBudget" $all }}
{{- $standardPorts := dict "imap" 143 "imaps" 993 "pop3" 110 "pop3s" 995 "managesieve" 4190 }}
{{- if .Values.gateway.jmap }}{{ $_ := set $standardPorts "jmaps" 443 }}{{ end }}
{{- include "mailraft.service" (dict "root" . "component" "gateway" "service" .Values.gateway.service "ports" $standardPorts) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "mailraft.metadata" $all | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "mailraft.labels" $all | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 8080
        - port: 9400
        {{- range $mailPorts }}
        - port: {{ . }}
        {{- end }}
    {{- with .Values.gateway.postfixPeers }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        {{- range $postfixPorts }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
