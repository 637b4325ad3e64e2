# docs/kubernetes.md explains these values. Each `settings` table takes the settings of
# docs/reference/configuration.md.
#
# node, router, gateway, grpcGateway, web, backup, toolbox and jobs also accept podAnnotations,
# nodeSelector, tolerations, priorityClassName, serviceAccountName (except jobs), env, envFrom,
# extraVolumes and extraVolumeMounts.

image:
  repository: mailraft
  # The default is the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local

# The annotations of all pods. A change restarts them safely.
podAnnotations: {}

# Whether the pods name no user and no group, so that the platform assigns them, as OpenShift does.
openshift: false
# The fields that replace those of the security context of all pods. By default, runAsUser,
# runAsGroup and fsGroup are 10001. A pod needs an fsGroup to read its Secrets.
podSecurityContext: {}

encryption:
  # Whether a pod starts only if it writes mail to encrypted volumes. Its /tmp is then a volume of
  # node.storage.className instead of a directory of the worker.
  required: false
  # The mount points whose volumes the provider encrypts: /var/lib/mailraft, /tmp and /backup.
  trustedVolumes: []
  temporarySize: 20Gi

init:
  # Whether an installation runs `mailraft cluster init`.
  enabled: true
  # The initial number of shards, or 0 for the default of that command.
  shards: 0

# The values of the label topology.kubernetes.io/zone in which to run, as {name: a, nodes: 1}.
# With zones, node.replicas is not used, and the replicas of routers and gateways are per zone.
zones: []

# The number of nodes in each node pod, from 1 to 10, which never hold two replicas of a shard. It
# also multiplies the replicas of routers and gateways. The resources apply to each process.
processes: 1

node:
  replicas: 3
  # Whether each node pod needs a worker of its own. Turn this off only for an evaluation.
  antiAffinity: true
  # The pause between two restarts. It must exceed the time for which the cluster DNS is cached.
  minReadySeconds: 35
  storage:
    size: 20Gi
    # The default is the default StorageClass.
    className: ""
  # The memory limit of a container is the memory budget of its process.
  resources:
    requests: {cpu: 500m}
    limits: {memory: 2Gi}
  settings: {}

router:
  replicas: 2
  service: {type: ClusterIP}
  resources:
    requests: {cpu: 100m}
    limits: {memory: 512Mi}
  settings: {}

# These gateways serve IMAP, POP3, ManageSieve and Postfix.
gateway:
  replicas: 2
  service: {type: ClusterIP}
  # The TLS Secret for mail clients. The default is a certificate of the cluster's own CA.
  tlsSecret: ""
  # Whether the Service also has JMAP, over HTTPS on port 443.
  jmap: false
  # The NetworkPolicy peers that may use LMTP and the other listeners for Postfix. These listeners
  # authenticate nobody, and are closed while the list is empty.
  postfixPeers: []
  resources:
    requests: {cpu: 100m}
    limits: {memory: 1Gi}
  settings: {}

# These gateways serve the gRPC calls that log in, deliver to an address and send mail. They inherit
# the settings, env, envFrom, extraVolumes and extraVolumeMounts of `gateway`.
grpcGateway:
  replicas: 2
  resources:
    requests: {cpu: 100m}
    limits: {memory: 512Mi}
  settings: {}

# The web process inherits the settings of `gateway` that concern addresses and logins.
web:
  enabled: false
  replicas: 1
  # The URL at which browsers reach the pages, such as https://mail.example.org.
  publicUrl: ""
  service: {type: ClusterIP}
  # The TLS Secret for browsers. The default is a certificate of the cluster's own CA.
  tlsSecret: ""
  resources:
    requests: {cpu: 50m}
    limits: {memory: 512Mi}
  settings: {}

certificates:
  # The lifetime of a certificate. It is renewed after two thirds of that time.
  days: 90
  # When the CronJob looks for certificates to renew.
  schedule: "17 3 * * *"
  # The services that use the gRPC API, with their permissions and, optionally, domains.
  clients:
    app: {permissions: [all]}
  # Further DNS names under which clients reach the routers.
  routerHosts: []
  certManager:
    enabled: false
    # The default is a new CA for this release. Whoever can use the issuer can obtain any role.
    issuerRef: {}

backup:
  enabled: false
  # Set either url, as s3://BUCKET/PREFIX, or the name of a PersistentVolumeClaim.
  url: ""
  existingClaim: ""
  # The Secret with the AWS_ variables for the bucket.
  credentialsSecret: ""
  # The Secret whose entry `key` is the key file. Without it, backups are not encrypted.
  keySecret: ""
  # The options of `mailraft backup stream`.
  options: [--keep=14]
  resources:
    requests: {cpu: 100m}
    limits: {memory: 1Gi}

coldStorage:
  # The location as s3://BUCKET/PREFIX. Cold storage is not configured if this is empty.
  url: ""
  endpoint: ""
  region: ""
  # The Secret whose entry `key` is the key file.
  keySecret: ""
  # The Secret whose entry `credentials` is an AWS credentials file.
  credentialsSecret: ""

# These objects need the Prometheus Operator.
monitoring:
  enabled: false
  interval: 15s
  # The labels by which Prometheus selects the PodMonitors and the PrometheusRule.
  labels: {}
  # The alert rules: --set-file monitoring.rules=deploy/observability/alerts.yml
  rules: ""

# This idle pod has the admin certificate and the backup store, for `kubectl exec`.
toolbox:
  enabled: false
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 1Gi}

jobs:
  # The time limit for the initialization, and for the decommission or restart of one node.
  timeoutSeconds: 3600
  resources:
    requests: {cpu: 50m}
    limits: {memory: 256Mi}
