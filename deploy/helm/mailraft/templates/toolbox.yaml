{{- if .Values.toolbox.enabled }}
{{- $name := include "mailraft.name" . }}
{{- $container := dict "command" (list "sleep" "infinity") }}
{{- $secrets := dict "certs" (printf "%s-admin" $name) "web-key" (printf "%s-web-key" $name) }}
{{- include "mailraft.commandDeployment" (dict "root" . "component" "toolbox" "values" .Values.toolbox "container" $container "secrets" $secrets) }}
{{- end }}
