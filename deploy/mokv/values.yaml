# All values of the chart. values.schema.json rejects unknown values and values of the wrong type.
# Each comment is also the description in the schema and in docs/reference/chart-values.md, and a test
# checks that they match.

# For use in a parent chart's dependency condition. This chart does not read it.
enabled: true

# The number of members. Use an odd number, because four members tolerate no more failures than three.
replicas: 3

# The size of each member's volume, which holds its log and snapshots.
storage: 1Gi
# The storage class of the volumes. If empty, the cluster's default is used.
storageClass: ""
# The data directory within each member's volume. If empty, the volume's root is used. Set it to "data" for
# volumes from Bitnami's etcd chart. It cannot be changed while members are serving.
dataSubdirectory: ""
# Whether volumes are kept after the release is deleted (whenDeleted) or scaled down (whenScaled): Retain or
# Delete. With Delete, scaling down while members are down can destroy the only copies of the data.
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain

# The client port, which serves gRPC, including the health service and reflection.
rpcPort: 8400
# The peer port: TCP for traffic between members, and UDP for gossip.
serfPort: 8401
# The HTTP port for Prometheus and probes, which serves /metrics and /health.
metricsPort: 4000
# The address to listen on: 0.0.0.0, or :: if pods have IPv6 addresses.
listenIP: 0.0.0.0
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

image:
  # The image repository.
  repository: mokv
  # The image tag. If empty, the chart's appVersion is used.
  tag: ""
  # The image digest, as sha256:HEX. It overrides the tag.
  digest: ""
  # The image pull policy: Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
# The secrets for pulling the image, as a list of {name}.
imagePullSecrets: []

# Overrides the chart name in the names of all objects.
nameOverride: ""
# Overrides the full name of all objects.
fullnameOverride: ""

# The number of executors that serve clients. If null, the server chooses the number when it has a CPU limit,
# and otherwise uses one.
shards: null
# The I/O back end: auto, uring or epoll. If io_uring is blocked, auto falls back to epoll, and uring fails at
# startup.
io: auto
# The log level: error, warn, info, debug or trace.
logLevel: info
# The log format: text or json.
logFormat: text
# How long a member waits for open requests to finish during shutdown, in milliseconds.
drainTimeoutMs: 10000
# How long a pod may take to shut down, in seconds. A pod waits up to this long for the other members to
# become healthy, which pauses a rollout.
terminationGracePeriodSeconds: 600
# A dead voter is removed only if at least this many voters remain.
minVoters: 3
# How long a member must be down before it is removed from the cluster, in milliseconds. 0 disables removal.
deadServerTimeoutMs: 600000
# How long all members must run a new release before the upgrade is finalized: a duration such as 72h, 0 or
# never. If empty, one day.
finishUpgradeAfter: ""
# Whether a pod checks its StatefulSet before it shuts down. After a scale-down, it then leaves the cluster;
# otherwise it waits until the other members are healthy. If a rollout is stuck on a pod that cannot start,
# helm rollback replaces that pod within 30 seconds. An upgrade replaces pods with higher ordinals first, and
# those pods wait, so delete the broken pod to start its new version immediately.
preStopHook: true

# Additional server settings, named as in docs/reference/configuration.md: {max-txn-ops: 1024}.
config: {}
# Additional environment variables for the members, as in a container spec.
extraEnv: []
# Additional volumes for the members, as in a pod spec.
extraVolumes: []
# The mounts for those volumes, as in a container spec.
extraVolumeMounts: []

serviceAccount:
  # Whether to create a service account.
  create: true
  # The service account name. If empty, the release's full name is used, or "default" if no account is
  # created.
  name: ""
  # Annotations for the service account.
  annotations: {}

# Resource requests and limits for each member. All data must fit within the memory limit.
resources:
  requests:
    cpu: 250m
    memory: 256Mi

# The startup probe. The defaults allow 30 minutes to load a large snapshot.
startupProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 360
# The readiness probe. It fails while a member has no leader or is lagging.
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 2
# The liveness probe. It fails if a member hangs, and never depends on a quorum.
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6

# The pod security context. Set it to null on OpenShift, which assigns the user.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
# The container security context.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
# The members' seccomp profile. {} uses the kubelet's default, which is no profile unless seccompDefault is
# enabled. On containerd 2 and later, RuntimeDefault blocks io_uring, so members fall back to epoll. With the
# Localhost type, localhostProfile is a path relative to the kubelet's seccomp directory. With either type,
# all pods meet the restricted Pod Security level, including tests and backups.
seccompProfile: {}
seccompInstaller:
  # Whether to install a profile that allows io_uring on all nodes, as mokv.json, and use it. All pods except
  # the installer then meet the restricted Pod Security level.
  enabled: false
  # The namespace of the installer's DaemonSet. It must allow hostPath volumes, and contain the
  # imagePullSecrets.
  namespace: kube-system

service:
  # The type of the client Service: ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # The address ranges allowed to reach a LoadBalancer, such as [10.0.0.0/8]. Required for that type, unless
  # tls.enabled and auth.apply are set and tls.allowPlaintext is not. Ignored for other types.
  loadBalancerSourceRanges: []
  # Annotations for the client Service.
  annotations: {}

networkPolicy:
  # Whether to create a NetworkPolicy. It allows only members to reach serfPort.
  enabled: true
  # The sources allowed to reach rpcPort, as a list of NetworkPolicyPeer. [] allows all.
  clients: []
  # The sources allowed to reach metricsPort, as a list of NetworkPolicyPeer. [] allows all.
  metrics: []

podDisruptionBudget:
  # Whether to create a PodDisruptionBudget, which lets one member be evicted at a time.
  enabled: true

backup:
  # Whether to save backups with a CronJob.
  enabled: false
  # The schedule, as a cron expression in the time zone of the Kubernetes controller manager.
  schedule: "0 3 * * *"
  # The number of backups to keep.
  keep: 7
  # The volume for the backups, as in a pod spec: {persistentVolumeClaim: {claimName: backups}}.
  volume: {}

jobs:
  # Resource requests and limits for backups, `helm test`, the auth.apply Job and the seccomp installer.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  # Additional labels for the backup, `helm test` and auth.apply pods.
  podLabels: {}
  # Annotations for those pods.
  podAnnotations: {}

archive:
  # Whether to keep a continuous archive for point-in-time recovery.
  enabled: false
  # The bucket, as s3://BUCKET/PATH or az://CONTAINER/PATH. Set either this or volume.
  url: ""
  # The volume for the archive, as in a pod spec: {persistentVolumeClaim: {claimName: archive}}.
  volume: {}
  # An existing secret with the bucket's environment variables, such as AWS_ACCESS_KEY_ID or
  # AZURE_STORAGE_KEY.
  existingSecret: ""
  # An existing service account with a role for the bucket, used instead of keys.
  serviceAccountName: ""
  # How far back you can restore. If empty, the retention stored in the archive applies; for a new archive,
  # that is 7d.
  retention: ""
  # The number of archivers. A second archiver prevents a gap while the first is down.
  replicas: 1
  # Additional environment variables for the archivers, as in a container spec.
  extraEnv: []
  # Additional volumes for the archivers, as in a pod spec.
  extraVolumes: []
  # The mounts for those volumes, as in a container spec.
  extraVolumeMounts: []
  # Additional labels for the archiver pods.
  podLabels: {}
  # Annotations for the archiver pods.
  podAnnotations: {}
  # Resource requests and limits for each archiver.
  resources:
    requests:
      cpu: 100m
      memory: 200Mi

# Whether members run on separate nodes: preferred, required or none.
antiAffinity: preferred
# Additional affinity for the members. A podAntiAffinity replaces antiAffinity, and a nodeAffinity applies to
# all pods.
affinity: {}
# How to spread the pods. A constraint without a labelSelector selects the members.
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
# The node selector for all pods.
nodeSelector: {}
# The tolerations for all pods.
tolerations: []
# The priority class for all pods.
priorityClassName: ""
# Additional annotations for the member pods.
podAnnotations: {}
# Additional labels for the member pods.
podLabels: {}

# In each section, enabled is true, false or auto. auto enables it if the cluster supports
# monitoring.coreos.com/v1.
monitoring:
  serviceMonitor:
    # Whether the Prometheus operator scrapes the members: true, false or auto.
    enabled: auto
    # The scrape interval. If empty, the Prometheus default is used.
    interval: ""
    # Additional labels, for Prometheus to select on.
    labels: {}
  prometheusRule:
    # Whether to install the alerts: true, false or auto. They cover all releases that a Prometheus scrapes.
    enabled: auto
    # Additional labels, for Prometheus to select on.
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
  # Whether to encrypt connections and authenticate members. Requires existingSecret or certManager.
  enabled: false
  # An existing secret with tls.crt, tls.key and ca.crt. `helm install --dry-run` prints the names that the
  # certificate must include.
  existingSecret: ""
  # An existing secret whose ca.crt contains the trusted CAs, overriding the ca.crt in the certificate's
  # secret. To rotate the CA without downtime, first put both CAs here.
  trustedCASecret: ""
  # An existing secret with gossip.key. If empty, a key is generated. Set it if Helm cannot read the
  # Kubernetes cluster, as in Argo CD, where each sync would otherwise generate a new key.
  gossipKeySecret: ""
  # Whether clients must present a certificate from the same CA, whose common name is then the user name. With
  # "optional", clients without a certificate are also accepted.
  clientCertAuth: false
  # The common names of clients allowed to change the membership or the leader. Members are always allowed.
  adminNames: []
  # Whether plaintext connections are also accepted. Use it for the upgrade that switches a running release to
  # TLS.
  allowPlaintext: false
  certManager:
    # Whether cert-manager creates the secret.
    enabled: false
    # The certificate issuer, as {name, kind, group}.
    issuerRef: {}

auth:
  # An existing secret with the password for the preStop hook, backups and `helm test`. If empty, they do not
  # authenticate. Setting it does not enable access control.
  existingSecret: ""
  # The key of the password in that secret.
  passwordKey: password
  # The user that the password belongs to. The hook and backups require the root role.
  user: root
  # Whether a Job creates that user and the users, roles and quotas below, and enables access control. It runs
  # on every installation and upgrade. A new cluster does not accept keys until it has run.
  apply: false
  # Additional users by name, each with a password in that secret: {shop: {passwordKey: shop, roles: [app]}}.
  users: {}
  # Roles by name, in the format of `mokv auth apply`: {app: [{access: readwrite, prefix: app/}]}.
  roles: {}
  # Quotas by prefix, in bytes or with a unit: {app/: 500Mi}.
  quotas: {}
