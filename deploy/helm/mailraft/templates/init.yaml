{{- define "mailraft.initPod" -}}
spec:
  restartPolicy: Never
container:
  args:
    - cluster
    - init
    - --server={{ include "mailraft.seeds" . }}
    - --certs=/etc/mailraft/certs
    - --timeout={{ int .Values.jobs.timeoutSeconds }}
    {{- with .Values.init.shards }}
    - --shards={{ . }}
    {{- end }}
secrets:
  certs: {{ include "mailraft.name" . }}-admin
{{- end }}

{{- /*
An upgrade must not replace lost volumes with an empty cluster, so it has this Job only if that of
the installation has not succeeded. A hook would deadlock with --wait, which needs ready pods first.
*/}}
{{- $isPending := .Release.IsInstall }}
{{- $pattern := printf "^%s-init-[0-9]+$" (include "mailraft.name" .) }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
  {{- if and (regexMatch $pattern .metadata.name) (not .status.succeeded) }}{{ $isPending = true }}{{ end }}
{{- end }}
{{- /* If the installation failed in a hook, it has created neither the Job nor a node. */}}
{{- $hasLookup := lookup "v1" "ServiceAccount" .Release.Namespace "default" }}
{{- $service := lookup "v1" "Service" .Release.Namespace (printf "%s-node" (include "mailraft.name" .)) }}
{{- if and $hasLookup (not $service) }}{{ $isPending = true }}{{ end }}
{{- if and .Values.init.enabled $isPending }}
{{- $job := dict "root" . "component" "init" "suffix" .Release.Revision "values" .Values.jobs "pod" (include "mailraft.initPod" .) }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "mailraft.metadata" $job | nindent 2 }}
spec:
  template: {{- include "mailraft.pod" $job | nindent 4 }}
{{- end }}
