{{/*
The template of every pod. It takes root, component, zone, values (the component's table) and pod,
which is YAML with these optional keys:

  settings, defaults   the settings of a server process that the values cannot and can replace
  secrets              the names of Secrets by their directory below /etc/mailraft
  optionalSecrets      whether the pod starts without them
  env, envFrom, ports, volumes, volumeMounts
  processes            the containers, if there are several, each with suffix, ports, health, metrics and env
  spec, container      further fields of the pod and of its container
*/}}
{{- define "mailraft.pod" -}}
{{- $pod := fromYaml .pod -}}
{{- with $pod.Error }}{{ fail . }}{{ end -}}
{{- $image := .root.Values.image -}}
{{- $secrets := $pod.secrets | default dict -}}
{{- $annotations := merge dict (.values.podAnnotations | default dict) .root.Values.podAnnotations -}}
{{- if $pod.settings -}}
  {{- $_ := set $secrets "log-key" (printf "%s-log-key" (include "mailraft.name" .root)) -}}
  {{- /* Unlike a ConfigMap, an annotation gives new settings only to the pods that were replaced. */ -}}
  {{- $_ := set $annotations "mailraft/settings" (include "mailraft.settings" (dict "pod" $pod "custom" .values.settings "component" .component)) -}}
{{- end -}}
{{- /* An upgrade with --reuse-values may lack this table. Routers and jobs write no mail. */ -}}
{{- $encryption := .root.Values.encryption | default dict -}}
{{- $writesMail := has .component (list "node" "gateway" "grpc-gateway" "web" "backup" "toolbox") -}}
{{- $needsEncryption := and $encryption.required $writesMail -}}
{{- $env := $pod.env | default list -}}
{{- if $needsEncryption -}}
  {{- $env = append $env (dict "name" "MAILRAFT_REQUIRE_ENCRYPTION" "value" "true") -}}
  {{- $env = append $env (dict "name" "MAILRAFT_TRUSTED_VOLUMES" "value" ($encryption.trustedVolumes | default list | toJson)) -}}
{{- end -}}
{{- /* The root is read-only, and some runtimes mount memory on /var/tmp, which is the default. */ -}}
{{- if $writesMail -}}
  {{- $env = append $env (dict "name" "TMPDIR" "value" "/tmp") -}}
{{- end -}}
{{- $spec := merge ($pod.spec | default dict) (pick .values "tolerations" "priorityClassName" "serviceAccountName") -}}
{{- $nodeSelector := deepCopy (.values.nodeSelector | default dict) -}}
{{- with .zone }}{{ $_ := set $nodeSelector "topology.kubernetes.io/zone" . }}{{ end -}}
metadata:
  labels: {{- include "mailraft.labels" . | nindent 4 }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $spec }}{{ toYaml . | nindent 2 }}{{ end }}
  {{- if not $spec.automountServiceAccountToken }}
  automountServiceAccountToken: false
  {{- end }}
  {{- with $nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with $image.pullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  enableServiceLinks: false
  {{- /* As process 1, a command without a signal handler would ignore SIGTERM. */}}
  shareProcessNamespace: true
  terminationGracePeriodSeconds: 60
  {{- /* The names of the nodes are complete, so the search list would only delay their lookup. */}}
  dnsConfig:
    options: [{name: ndots, value: "3"}]
  {{- $securityContext := include "mailraft.podSecurityContext" .root }}
  securityContext: {{- $securityContext | nindent 4 }}
  {{- if .stateless }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "mailraft.labels" . | nindent 10 }}
  {{- end }}
  containers:
    {{- $single := dict "suffix" "" "ports" $pod.ports "health" 8080 "metrics" 9400 }}
    {{- range $process := $pod.processes | default (list $single) }}
    - name: {{ $.component }}{{ .suffix }}
      image: {{ printf "%s:%s" $image.repository ($image.tag | default $.root.Chart.AppVersion) | quote }}
      imagePullPolicy: {{ $image.pullPolicy }}
      {{- toYaml $pod.container | nindent 6 }}
      {{- /* Only the user of the image can enter its working directory. */}}
      {{- if ne (int (fromYaml $securityContext).runAsUser) 10001 }}
      workingDir: /tmp
      {{- end }}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources: {{- toYaml $.values.resources | nindent 8 }}
      {{- with concat $env (.env | default list) ($.values.env | default list) }}
      env: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with concat ($pod.envFrom | default list) ($.values.envFrom | default list) }}
      envFrom: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $pod.settings }}
      ports:
        - {name: health{{ .suffix }}, containerPort: {{ .health }}}
        - {name: metrics{{ .suffix }}, containerPort: {{ .metrics }}}
        {{- range $name, $port := .ports }}
        - {name: {{ $name }}{{ $process.suffix }}, containerPort: {{ $port }}}
        {{- end }}
      {{- /* After a crash, a large node replays its log for minutes. */}}
      startupProbe:
        httpGet: {path: /livez, port: health{{ .suffix }}}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 900
      livenessProbe:
        httpGet: {path: /livez, port: health{{ .suffix }}}
        timeoutSeconds: 10
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: health{{ .suffix }}}
        periodSeconds: 3
        timeoutSeconds: 5
      {{- end }}
      {{- if $.stateless }}
      {{- /* A Service sends new connections to a pod for a moment after its deletion. */}}
      lifecycle:
        preStop:
          sleep: {seconds: 5}
      {{- end }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if and $needsEncryption (ne $.component "node") }}
        {{- /* The runtime would give the image's VOLUME a directory on the disk of the worker. */}}
        - {name: tmp, mountPath: /var/lib/mailraft}
        {{- end }}
        {{- if $pod.settings }}
        - {name: settings, mountPath: /etc/mailraft/settings, readOnly: true}
        {{- end }}
        {{- range $directory, $_ := $secrets }}
        - {name: {{ replace "/" "-" $directory }}, mountPath: /etc/mailraft/{{ $directory }}, readOnly: true}
        {{- end }}
        {{- with $pod.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- with $.values.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- end }}
  volumes:
    {{- if $needsEncryption }}
    - name: tmp
      ephemeral:
        volumeClaimTemplate:
          spec:
            accessModes: [ReadWriteOnce]
            {{- with .root.Values.node.storage.className }}
            storageClassName: {{ quote . }}
            {{- end }}
            resources:
              requests: {storage: {{ $encryption.temporarySize | default "20Gi" | quote }}}
    {{- else }}
    - {name: tmp, emptyDir: {}}
    {{- end }}
    {{- if $pod.settings }}
    - name: settings
      downwardAPI:
        items:
          - path: mailraft.toml
            fieldRef: {fieldPath: "metadata.annotations['mailraft/settings']"}
    {{- end }}
    {{- range $directory, $secret := $secrets }}
    - name: {{ replace "/" "-" $directory }}
      secret: {secretName: {{ quote $secret }}, defaultMode: 0440, optional: {{ $pod.optionalSecrets | default false }}}
    {{- end }}
    {{- with $pod.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- with .values.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/*
The security context of every pod. Its defaults are not in values.yaml, because an upgrade with
--reuse-values would omit them.
*/}}
{{- define "mailraft.podSecurityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- if not .Values.openshift -}}
  {{- range list "runAsUser" "runAsGroup" "fsGroup" }}{{ $_ := set $context . 10001 }}{{ end -}}
{{- end -}}
{{- range $name, $value := .Values.podSecurityContext -}}
  {{- if kindIs "invalid" $value -}}
    {{- $_ := unset $context $name -}}
  {{- else -}}
    {{- $_ := set $context $name $value -}}
  {{- end -}}
{{- end -}}
{{- toYaml $context -}}
{{- end }}

{{/* The settings file of a process. */}}
{{- define "mailraft.settings" -}}
{{- $settings := deepCopy .pod.settings -}}
{{- $_ := set $settings "certs_folder" "/etc/mailraft/certs" -}}
{{- $_ := set $settings "log_key_file" "/etc/mailraft/log-key/key" -}}
{{- $_ := set $settings "health_address" "0.0.0.0:8080" -}}
{{- $_ := set $settings "metrics_address" "0.0.0.0:9400" -}}
{{- range $name, $value := .custom -}}
  {{- if hasKey $settings $name -}}
    {{- fail (printf "bad setting %s of the %s: the chart determines this value" $name $.component) -}}
  {{- end -}}
  {{- $_ := set $settings $name $value -}}
{{- end -}}
{{- range $name, $value := .pod.defaults -}}
  {{- if not (hasKey $settings $name) }}{{ $_ := set $settings $name $value }}{{ end -}}
{{- end -}}
{{- range $name, $value := $settings -}}
{{- if not (kindIs "invalid" $value) -}}
{{ $name }} = {{ include "mailraft.tomlValue" (list $value) }}
{{ end -}}
{{- end -}}
{{- end }}

{{/* The only item of a list as TOML. toToml would write the integers of a values file as floats. */}}
{{- define "mailraft.tomlValue" -}}
{{- $value := first . -}}
{{- $items := list -}}
{{- if kindIs "map" $value -}}
  {{- range $key, $item := $value -}}
    {{- $items = append $items (printf "%s = %s" (toJson $key) (include "mailraft.tomlValue" (list $item))) -}}
  {{- end -}}
  {{- printf "{%s}" (join ", " $items) -}}
{{- else if kindIs "slice" $value -}}
  {{- range $value }}{{ $items = append $items (include "mailraft.tomlValue" (list .)) }}{{ end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toRawJson $value -}}
{{- end -}}
{{- end }}
