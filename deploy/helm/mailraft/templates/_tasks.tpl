{{/*
The objects that run a task of cluster/kubernetes. They take root, component, task, rules, and hook,
which lists the events of Helm.
*/}}

{{- define "mailraft.taskAccount" }}
{{- $name := include "mailraft.objectName" . }}
{{- range $kind := list "ServiceAccount" "Role" "RoleBinding" }}
---
apiVersion: {{ eq $kind "ServiceAccount" | ternary "v1" "rbac.authorization.k8s.io/v1" }}
kind: {{ $kind }}
metadata: {{- include "mailraft.metadata" $ | nindent 2 }}
  {{- with $.hook }}
  annotations:
    helm.sh/hook: {{ . }}
    {{- $weight := eq $kind "RoleBinding" | ternary "-1" "-2" | quote }}
    helm.sh/hook-weight: {{ $weight }}
    argocd.argoproj.io/hook: PreSync
    argocd.argoproj.io/sync-wave: {{ $weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  {{- end }}
{{- if eq $kind "Role" }}
rules: {{- $.rules | nindent 2 }}
{{- else if eq $kind "RoleBinding" }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.root.Release.Namespace | quote }}}
{{- end }}
{{- end }}
{{- end }}

{{- define "mailraft.taskPod" -}}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "mailraft.objectName" . }}
  automountServiceAccountToken: true
container:
  command: [python, -m, mailraft.cluster.kubernetes]
  args:
    - {{ .task }}
    - {{ include "mailraft.release" .root | fromYaml | toJson | quote }}
{{- if eq .task "certificates" }}
{{- /* The key of the CA must not be written to the disk of the worker. */}}
env: [{name: TMPDIR, value: /run/keys}]
volumes: [{name: keys, emptyDir: {medium: Memory}}]
volumeMounts: [{name: keys, mountPath: /run/keys}]
{{- else }}
secrets:
  certs: {{ include "mailraft.name" .root }}-admin
{{- /* cert-manager issues the certificate only after the hooks of an installation. */}}
optionalSecrets: {{ eq .task "scale-down" }}
{{- end }}
{{- end }}

{{- define "mailraft.taskTemplate" -}}
{{ include "mailraft.pod" (dict "root" .root "component" .component "values" .root.Values.jobs "pod" (include "mailraft.taskPod" .)) }}
{{- end }}

{{- define "mailraft.hookJob" }}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "mailraft.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: {{ .hook }}
    {{- $weight := eq .task "certificates" | ternary "0" "1" | quote }}
    helm.sh/hook-weight: {{ $weight }}
    {{- if eq .task "rolling-update" }}
    {{- /*
    Argo CD starts a later phase or wave only when all pods are ready, so the Job could not replace
    a broken one. Within one wave, it applies the StatefulSets before it creates a Job.
    */}}
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/sync-wave: "0"
    {{- else }}
    argocd.argoproj.io/hook: PreSync
    argocd.argoproj.io/sync-wave: {{ $weight }}
    {{- end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- /* A refusal is reported at once, but a task whose pod was evicted continues. */}}
  backoffLimit: 0
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  {{- if eq .task "certificates" }}
  {{- /* This short hook runs first, so an image that cannot be pulled fails here, and not after an hour. */}}
  activeDeadlineSeconds: 600
  {{- end }}
  ttlSecondsAfterFinished: 86400
  template: {{- include "mailraft.taskTemplate" . | nindent 4 }}
{{- end }}
