# All settings of the chart. A value that is not here, or has a wrong type, is refused
# (values.schema.json). Each comment is also the description in the schema and in
# docs/reference/chart-values.md, which a test compares.

# For the condition of a chart that depends on this one. This chart does not read it.
enabled: true

# The number of members. Choose an odd one: four tolerate no more failures than three.
replicas: 3

# The size of each member's volume, which holds its log and its snapshots.
storage: 1Gi
# The storage class of the volumes; empty is the cluster's default.
storageClass: ""
# The members' data directory within each volume; empty is its root. The volumes of Bitnami's etcd need
# data. It cannot change while members serve.
dataSubdirectory: ""
# Whether volumes outlive the release (whenDeleted) and a scale-down (whenScaled): Retain or Delete. With
# Delete, a scale-down while members are down can destroy the only copies of the data.
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain

# The port for clients: gRPC, with its health service and reflection.
rpcPort: 8400
# The port for members: TCP among peers, UDP for gossip.
serfPort: 8401
# The port for Prometheus and for probes: HTTP, at /metrics and /health.
metricsPort: 4000
# The address that the ports are opened on: 0.0.0.0, or :: where pods have IPv6 addresses.
listenIP: 0.0.0.0
# The domain of the cluster's services.
clusterDomain: cluster.local

image:
  # Where the image is.
  repository: mokv
  # The image's tag; empty is the chart's appVersion.
  tag: ""
  # The image's digest, as sha256:HEX. It overrides the tag.
  digest: ""
  # When the kubelet pulls the image: Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
# The secrets to pull the image with, as a list of {name}.
imagePullSecrets: []

# Replaces the chart's name in the names of all objects.
nameOverride: ""
# Replaces the names of all objects.
fullnameOverride: ""

# How many executors serve clients; with null, the server chooses under a CPU limit, and has one otherwise.
shards: null
# The I/O back end: auto, uring or epoll. Where io_uring is blocked, auto uses epoll, and uring does not
# start.
io: auto
# error, warn, info, debug or trace.
logLevel: info
# How log lines look: text or json.
logFormat: text
# How long a stopping member gives open calls to finish, in milliseconds.
drainTimeoutMs: 10000
# How long a pod may take to stop, in seconds. A pod waits up to this long for the other members to be
# healthy, which pauses a rollout.
terminationGracePeriodSeconds: 600
# A dead voter is removed only if at least this many voters remain.
minVoters: 3
# After how many milliseconds a dead member is removed from the cluster; 0 is never.
deadServerTimeoutMs: 600000
# For how long all members run a new release before the upgrade is finalized:
# a time such as 72h, 0 or never. Empty is a day.
finishUpgradeAfter: ""
# Whether a pod reads its StatefulSet before it stops: to leave the cluster after a scale-down, and else
# to wait until the other members are healthy.
# If a rollout hangs at a pod that cannot start, helm rollback replaces that pod within half a minute. An
# upgrade replaces the pods of higher numbers first, and these wait: delete the broken pod to start its
# new version at once.
preStopHook: true

# More settings of the server, by their names in docs/reference/configuration.md: {max-txn-ops: 1024}.
config: {}
# More variables of the members, as in a container.
extraEnv: []
# More volumes of the members, as in a pod.
extraVolumes: []
# The mounts of those volumes, as in a container.
extraVolumeMounts: []

serviceAccount:
  # Whether to make a service account.
  create: true
  # The service account's name; empty is the release's full name, or default where none is made.
  name: ""
  # Annotations of the service account.
  annotations: {}

# Requests and limits of a member. The memory limit must hold all data.
resources:
  requests:
    cpu: 250m
    memory: 256Mi

# The startup probe. The defaults allow 30 minutes to load a large snapshot.
startupProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 360
# The readiness probe. It fails while a member knows no leader or lags behind.
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 2
# The liveness probe. It fails while a member hangs, and never depends on a quorum.
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6

# The security context of the pods; null on OpenShift, which assigns the user.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
# The security context of the container.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
# The members' seccomp profile. {} is the kubelet's default: no profile, unless the kubelet has
# seccompDefault. RuntimeDefault of containerd 2 and later blocks io_uring, so members use epoll with it.
# With type Localhost, localhostProfile is the file below the kubelet's seccomp directory.
# With either type, all pods pass the Pod Security level restricted, including tests and backups.
seccompProfile: {}
seccompInstaller:
  # Whether to install a profile that allows io_uring on all nodes, as mokv.json, and to use it.
  # All pods but the installer's then pass the Pod Security level restricted.
  enabled: false
  # The namespace of the DaemonSet that installs it. It must allow hostPath volumes, and have the
  # imagePullSecrets.
  namespace: kube-system

service:
  # The type of the clients' service: ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # The address ranges that may reach a LoadBalancer, such as [10.0.0.0/8]. Required for that type, unless
  # tls.enabled and auth.apply are set and tls.allowPlaintext is not. Other types ignore it.
  loadBalancerSourceRanges: []
  # Annotations of the clients' service.
  annotations: {}

networkPolicy:
  # Whether to create a NetworkPolicy. It admits only members to serfPort.
  enabled: true
  # Who reaches rpcPort, as a list of NetworkPolicyPeer; [] is everyone.
  clients: []
  # Who reaches metricsPort, as a list of NetworkPolicyPeer; [] is everyone.
  metrics: []

podDisruptionBudget:
  # Whether to create a PodDisruptionBudget, which lets one member be evicted at a time.
  enabled: true

backup:
  # Whether to save backups with a CronJob.
  enabled: false
  # When, as a cron expression in the time zone of Kubernetes' controller.
  schedule: "0 3 * * *"
  # The number of backups that are kept.
  keep: 7
  # The volume for the backups, as in a pod: {persistentVolumeClaim: {claimName: backups}}.
  volume: {}

jobs:
  # Requests and limits of a backup, `helm test`, the Job of auth.apply, and the seccomp installer.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  # More labels of the pods of the first three.
  podLabels: {}
  # Annotations of those pods.
  podAnnotations: {}

archive:
  # Whether to keep a continuous archive for point-in-time recovery.
  enabled: false
  # The bucket, as s3://BUCKET/PATH or az://CONTAINER/PATH. Set either this or volume.
  url: ""
  # The volume for the archive, as in a pod: {persistentVolumeClaim: {claimName: archive}}.
  volume: {}
  # An existing secret with the variables for the bucket, such as AWS_ACCESS_KEY_ID or AZURE_STORAGE_KEY.
  existingSecret: ""
  # An existing service account with a role for the bucket, in place of keys.
  serviceAccountName: ""
  # How far back a restore can go. If empty, as the archive stores it; a new archive has 7d.
  retention: ""
  # The number of archivers. A second one avoids a gap while the first is down.
  replicas: 1
  # More variables of an archiver, as in a container.
  extraEnv: []
  # More volumes of an archiver, as in a pod.
  extraVolumes: []
  # The mounts of those volumes, as in a container.
  extraVolumeMounts: []
  # More labels of an archiver's pod.
  podLabels: {}
  # Annotations of an archiver's pod.
  podAnnotations: {}
  # Requests and limits of an archiver.
  resources:
    requests:
      cpu: 100m
      memory: 200Mi

# Whether members keep off each other's nodes: preferred, required or none.
antiAffinity: preferred
# More affinity of the members; a podAntiAffinity replaces antiAffinity, and all pods get the nodeAffinity.
affinity: {}
# How to spread the pods; a constraint without a labelSelector gets the members'.
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
# Labels that the nodes of all pods must have.
nodeSelector: {}
# Taints that all pods tolerate.
tolerations: []
# The priority class of all pods.
priorityClassName: ""
# More annotations of the members' pods.
podAnnotations: {}
# More labels of the members' pods.
podLabels: {}

# In each part, enabled is true, false, or auto: when the cluster knows monitoring.coreos.com/v1.
monitoring:
  serviceMonitor:
    # Whether to have the Prometheus operator scrape the members: true, false or auto.
    enabled: auto
    # How often to scrape; empty is Prometheus' default.
    interval: ""
    # More labels, for a Prometheus that selects by them.
    labels: {}
  prometheusRule:
    # Whether to install the alerts: true, false or auto. They cover all releases that a Prometheus scrapes.
    enabled: auto
    # More labels, for a Prometheus that selects by them.
    labels: {}
  dashboard:
    # Whether to install the Grafana dashboard as a ConfigMap: true, false or auto.
    enabled: auto
    # The labels that Grafana's sidecar looks for.
    labels:
      grafana_dashboard: "1"
    # Annotations, such as the folder for Grafana's sidecar.
    annotations: {}

tls:
  # Whether to encrypt connections and to authenticate members. It needs existingSecret or certManager.
  enabled: false
  # An existing secret with tls.crt, tls.key and ca.crt. `helm install --dry-run` prints the names that the
  # certificate needs.
  existingSecret: ""
  # An existing secret whose ca.crt has the CAs to trust, in place of that in the certificate's secret. To
  # change the CA without downtime, put both here first.
  trustedCASecret: ""
  # An existing secret with gossip.key; empty makes one. Set it where Helm cannot read the Kubernetes cluster,
  # such as in Argo CD: otherwise each sync would make another key.
  gossipKeySecret: ""
  # Whether clients need a certificate of the same CA, whose common name is then their user. With optional,
  # clients without one are served too.
  clientCertAuth: false
  # The common names of clients that may change the members or the leader. Members always may.
  adminNames: []
  # Whether plaintext is accepted, too: for the upgrade with which a running release changes to TLS.
  allowPlaintext: false
  certManager:
    # Whether cert-manager makes the secret.
    enabled: false
    # Who issues the certificate, as {name, kind, group}.
    issuerRef: {}

auth:
  # An existing secret with the password for the preStop hook, backups and `helm test`; empty is no user. It
  # does not turn access control on.
  existingSecret: ""
  # The key of the password in that secret.
  passwordKey: password
  # The user with that password. The hook and backups need the role root.
  user: root
  # Whether a Job creates that user, the users, roles and quotas below, and turns access control on. It runs in
  # each installation and upgrade. A new cluster takes no keys until then.
  apply: false
  # More users by name, each with its password in that secret: {shop: {passwordKey: shop, roles: [app]}}.
  users: {}
  # Roles by name, as for `mokv auth apply`: {app: [{access: readwrite, prefix: app/}]}.
  roles: {}
  # Quotas by prefix, in bytes or with a unit: {app/: 500Mi}.
  quotas: {}
