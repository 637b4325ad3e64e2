{{- define "mailraft.routerPod" -}}
container:
  args: [router, --config=/etc/mailraft/settings/mailraft.toml]
ports: {grpc: 7400}
settings:
  join: {{ include "mailraft.seeds" .root | splitList "," | toJson }}
  listen_address: 0.0.0.0:7400
  zone: {{ quote .zone }}
secrets:
  certs: {{ include "mailraft.name" .root }}-router
{{- end }}

{{- range include "mailraft.zones" . | fromJsonArray }}
{{- $router := dict "root" $ "component" "router" "zone" .name "values" $.Values.router }}
{{- include "mailraft.deployment" (set $router "pod" (include "mailraft.routerPod" $router)) }}
{{- end }}
{{- include "mailraft.disruptionBudget" (dict "root" . "component" "router") }}
{{- include "mailraft.service" (dict "root" . "component" "router" "service" .Values.router.service "ports" (dict "grpc" 7400)) }}
