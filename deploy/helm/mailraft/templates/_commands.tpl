{{/*
The Deployment of one pod that runs commands against the cluster and its backup store. It takes root,
component, values, container, and secrets as in mailraft.pod.
*/}}
{{- define "mailraft.commandDeployment" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "mailraft.metadata" . | nindent 2 }}
spec:
  replicas: 1
  {{- /* A backup store has one writer. */}}
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "mailraft.labels" . | nindent 6 }}
  template: {{- include "mailraft.pod" (set . "pod" (include "mailraft.commandPod" .)) | nindent 4 }}
{{- end }}

{{- define "mailraft.commandPod" -}}
{{- $backup := .root.Values.backup -}}
container: {{ toJson .container }}
secrets: {{- toYaml .secrets | nindent 2 }}
  {{- with $backup.keySecret }}
  backup-key: {{ quote . }}
  {{- end }}
env:
  - {name: MAILRAFT_SERVER, value: {{ include "mailraft.seeds" .root | quote }}}
  - {name: MAILRAFT_CERTS, value: /etc/mailraft/certs}
  - {name: PYTHONUNBUFFERED, value: "1"}
  {{- if $backup.keySecret }}
  - {name: MAILRAFT_BACKUP_KEY_FILE, value: /etc/mailraft/backup-key/key}
  {{- end }}
  {{- if or $backup.url $backup.existingClaim }}
  - {name: MAILRAFT_BACKUP_STORE, value: {{ $backup.url | default "/backup/store" | quote }}}
  {{- end }}
{{- with $backup.credentialsSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
{{- with $backup.existingClaim }}
volumes:
  - name: backup
    persistentVolumeClaim: {claimName: {{ quote . }}}
volumeMounts: [{name: backup, mountPath: /backup}]
{{- /* A ReadWriteOnce volume can be shared only by the pods of one worker. */}}
spec:
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "mailraft.labels" (dict "root" $.root) | nindent 14 }}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [backup, toolbox]}
{{- end }}
{{- end }}
