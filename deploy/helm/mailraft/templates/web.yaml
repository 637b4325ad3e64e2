{{- define "mailraft.webPod" -}}
{{- $name := include "mailraft.name" . -}}
container:
  args: [web, --config=/etc/mailraft/settings/mailraft.toml]
ports: {https: 8443}
settings:
  server: {{ include "mailraft.seeds" . }}
  listen_address: 0.0.0.0:8443
  public_url: {{ required "web.publicUrl is required with web.enabled" .Values.web.publicUrl | quote }}
  web_key_file: /etc/mailraft/web-key/key
  tls_certificate: /etc/mailraft/tls/tls.crt
  tls_key: /etc/mailraft/tls/tls.key
defaults: {{ pick .Values.gateway.settings
  "domains" "recipient_delimiter" "share_across_domains" "log_addresses" "lease_reads"
  "login_backends" "login_recipient_domains" "master_users" "hook" "ldap" "oauth" | toJson }}
secrets:
  certs: {{ $name }}-web
  web-key: {{ $name }}-web-key
  tls: {{ .Values.web.tlsSecret | default (printf "%s-web" $name) | quote }}
{{- end }}

{{- if .Values.web.enabled }}
{{- include "mailraft.deployment" (dict "root" . "component" "web" "values" .Values.web "pod" (include "mailraft.webPod" .)) }}
{{- include "mailraft.disruptionBudget" (dict "root" . "component" "web") }}
{{- include "mailraft.service" (dict "root" . "component" "web" "service" .Values.web.service "ports" (dict "https" 443)) }}
{{- end }}
