{{- define "mailraft.scaleDownRules" -}}
- {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
{{- end }}

{{- $task := dict "root" . "component" "scale-down" "task" "scale-down" "rules" (include "mailraft.scaleDownRules" .) "hook" "pre-install,pre-upgrade,pre-rollback" }}
{{- include "mailraft.taskAccount" $task }}
{{- include "mailraft.hookJob" $task }}
