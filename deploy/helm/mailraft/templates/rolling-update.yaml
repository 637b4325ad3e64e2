{{- define "mailraft.rollingUpdateRules" -}}
- {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
- {apiGroups: [""], resources: [pods], verbs: [list]}
- {apiGroups: [""], resources: [pods], verbs: [delete], resourceNames: {{ include "mailraft.nodes" . }}}
- {apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ include "mailraft.nodes" . }}}
{{- end }}

{{- $task := dict "root" . "component" "rolling-update" "task" "rolling-update" "rules" (include "mailraft.rollingUpdateRules" .) }}
{{- /* The account is not a hook, so that the Job can continue after Helm has stopped waiting. */}}
{{- include "mailraft.taskAccount" $task }}
{{- include "mailraft.hookJob" (set $task "hook" "post-upgrade,post-rollback") }}
