{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.url) (empty $backup.existingClaim) }}
{{- fail "set either backup.url or backup.existingClaim with backup.enabled" }}
{{- end }}
{{- $args := concat (list "backup" "stream") $backup.options }}
{{- $secrets := dict "certs" (printf "%s-backup" (include "mailraft.name" .)) }}
{{- include "mailraft.commandDeployment" (dict "root" . "component" "backup" "values" $backup "container" (dict "args" $args) "secrets" $secrets) }}
{{- end }}
