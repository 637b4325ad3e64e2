{{- define "mailraft.certificateRules" -}}
{{- $release := include "mailraft.release" . | fromYaml -}}
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
  resourceNames: {{ append $release.key_secrets $release.authority_secret | toJson }}
{{- with $release.certificates }}
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, update]
  resourceNames: {{ keys . | sortAlpha | toJson }}
{{- end }}
{{- end }}

{{- $rules := include "mailraft.certificateRules" . }}
{{- $hook := dict "root" . "component" "certificates" "task" "certificates" "rules" $rules "hook" "pre-install,pre-upgrade,pre-rollback" }}
{{- include "mailraft.taskAccount" $hook }}
{{- include "mailraft.hookJob" $hook }}

{{- if not .Values.certificates.certManager.enabled }}
{{- $renewal := dict "root" . "component" "renewal" "task" "certificates" "rules" $rules }}
{{- include "mailraft.taskAccount" $renewal }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "mailraft.metadata" $renewal | nindent 2 }}
spec:
  schedule: {{ quote .Values.certificates.schedule }}
  {{- /* A Job that never starts must not prevent all later ones. */}}
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      template: {{- include "mailraft.taskTemplate" $renewal | nindent 8 }}
{{- end }}
