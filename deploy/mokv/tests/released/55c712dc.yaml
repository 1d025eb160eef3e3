# The default values of the release 55c712dc.
enabled: true
replicas: 3
storage: 1Gi
storageClass: ""
dataSubdirectory: ""
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain
rpcPort: 8400
serfPort: 8401
metricsPort: 4000
listenIP: 0.0.0.0
clusterDomain: cluster.local
image:
  repository: mokv
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""
shards: null
io: auto
logLevel: info
logFormat: text
drainTimeoutMs: 10000
terminationGracePeriodSeconds: 600
minVoters: 3
deadServerTimeoutMs: 600000
finishUpgradeAfter: ""
preStopHook: true
config: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
serviceAccount:
  create: true
  name: ""
  annotations: {}
resources:
  requests:
    cpu: 250m
    memory: 256Mi
startupProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 360
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 3
  failureThreshold: 2
livenessProbe:
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
seccompProfile: {}
seccompInstaller:
  enabled: false
  namespace: kube-system
service:
  type: ClusterIP
  annotations: {}
networkPolicy:
  enabled: true
  clients: []
  metrics: []
podDisruptionBudget:
  enabled: true
backup:
  enabled: false
  schedule: "0 3 * * *"
  keep: 7
  volume: {}
jobs:
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
  podLabels: {}
  podAnnotations: {}
archive:
  enabled: false
  url: ""
  volume: {}
  existingSecret: ""
  serviceAccountName: ""
  retention: ""
  replicas: 1
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 200Mi
antiAffinity: preferred
affinity: {}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
monitoring:
  serviceMonitor:
    enabled: auto
    interval: ""
    labels: {}
  prometheusRule:
    enabled: auto
    labels: {}
  dashboard:
    enabled: auto
    labels:
      grafana_dashboard: "1"
    annotations: {}
tls:
  enabled: false
  existingSecret: ""
  trustedCASecret: ""
  gossipKeySecret: ""
  clientCertAuth: false
  adminNames: []
  allowPlaintext: false
  certManager:
    enabled: false
    issuerRef: {}
auth:
  existingSecret: ""
  passwordKey: password
  user: root
  apply: false
  users: {}
  roles: {}
  quotas: {}
