{{/*
What values.schema.json cannot say, because it is about several values at once. Used by
statefulset.yaml, which every release renders.
*/}}

{{- define "mokv.checks" -}}
{{- include "mokv.checkSettings" . }}
{{- include "mokv.checkInstalled" . }}
{{- include "mokv.checkUsers" (.Values.auth | default dict) }}
{{- if and (eq (toString .Values.leaveOnScaleDown) "false") (include "mokv.hasPreStopHook" .) }}
{{- fail "leaveOnScaleDown: this no longer turns the hook off. Set preStopHook=false. To run the hook, remove leaveOnScaleDown, or set it to true." }}
{{- end }}
{{- if and .Values.image.digest (contains "@" .Values.image.tag) }}
{{- fail "image.digest: image.tag has a digest too. Remove one." }}
{{- end }}
{{- $tls := .Values.tls }}
{{- if and $tls.enabled (eq (empty $tls.existingSecret) (not $tls.certManager.enabled)) }}
{{- fail "tls.enabled: the members need a certificate from one source. Set either tls.existingSecret or tls.certManager.enabled." }}
{{- end }}
{{- if and $tls.enabled $tls.certManager.enabled (empty $tls.certManager.issuerRef.name) }}
{{- fail "tls.certManager.issuerRef: name the Issuer or ClusterIssuer that signs the certificate." }}
{{- end }}
{{- include "mokv.checkLoadBalancer" . }}
{{- if and (.Values.backup).enabled (empty .Values.backup.volume) }}
{{- fail "backup.volume: name a volume for the backups, such as {persistentVolumeClaim: {claimName: backups}}." }}
{{- end }}
{{- if and (.Values.archive).enabled (eq (empty .Values.archive.url) (empty .Values.archive.volume)) }}
{{- fail "archive.enabled: the archive needs one place. Set either archive.url or archive.volume." }}
{{- end }}
{{- $grace := .Values.terminationGracePeriodSeconds }}
{{- if le (mul $grace 1000) (int64 .Values.drainTimeoutMs) }}
{{- fail (printf "terminationGracePeriodSeconds: %v s is not longer than drainTimeoutMs, %v ms, so a member that stops could be killed while it drains. Raise the former or lower the latter." $grace .Values.drainTimeoutMs) }}
{{- end }}
{{- $ports := list .Values.rpcPort .Values.serfPort .Values.metricsPort }}
{{- if lt ($ports | uniq | len) 3 }}
{{- fail (printf "rpcPort, serfPort, metricsPort: %v are not three different ports. Choose others." (join ", " $ports)) }}
{{- end }}
{{- end }}

{{/*
Compares with the installed StatefulSet, where Helm can read it. Kubernetes refuses a new selector only
after Helm has pointed the Services away from the running pods.
*/}}
{{- define "mokv.checkInstalled" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "mokv.fullname" .) }}
{{- if ne (dig "spec" "selector" "matchLabels" "app.kubernetes.io/component" "" .) "member" }}
{{- fail (printf "the StatefulSet %s is from another chart, and cannot be upgraded. For Bitnami's etcd, follow docs/bitnami.md; for the Go program, docs/go-program.md." .metadata.name) }}
{{- end }}
{{- $dir := "/var/lib/mokv" }}
{{- range .spec.template.spec.containers }}
{{- range .env }}
{{- if eq .name "MOKV_DATA_DIR" }}{{ $dir = .value }}{{ end }}
{{- end }}
{{- end }}
{{- if and (dig "status" "readyReplicas" 0 .) (ne $dir (include "mokv.dataDir" $)) }}
{{- fail (printf "dataSubdirectory: the members serve the data in %s, and would restart without it. Keep the earlier value; to leave that data behind, first scale the StatefulSet to 0." $dir) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
A load balancer without source ranges admits every address, often from the internet. That is safe only if each client
must use TLS and log in. auth.existingSecret alone does not show that access control is on.
*/}}
{{- define "mokv.checkLoadBalancer" -}}
{{- $isProtected := and .Values.tls.enabled (not .Values.tls.allowPlaintext) (.Values.auth).apply }}
{{- if and (eq .Values.service.type "LoadBalancer") (empty .Values.service.loadBalancerSourceRanges) (not $isProtected) }}
{{- fail "service.loadBalancerSourceRanges: a LoadBalancer would admit every address, and this release does not enforce both TLS and access control. List your clients' ranges, such as [10.0.0.0/8], or set tls.enabled and auth.apply without tls.allowPlaintext. To admit every address anyway, list 0.0.0.0/0." }}
{{- end }}
{{- end }}

{{/* The server's settings that the chart sets, each with the value that changes it. */}}
{{- define "mokv.ownSettings" -}}
data-dir: dataSubdirectory
node-name: fullnameOverride
bind-addr: serfPort
rpc-port: rpcPort
start-join-addrs: ""
listen-ip: listenIP
bootstrap-expect: replicas
restore-expect: replicas
confirm-moves: ""
open-joins: networkPolicy.enabled
dead-server-timeout-ms: deadServerTimeoutMs
min-voters: minVoters
finish-upgrade-after: finishUpgradeAfter
await-auth: auth.apply
metrics-port: metricsPort
shards: shards
io: io
log-level: logLevel
log-format: logFormat
drain-timeout-ms: drainTimeoutMs
tls-cert-file: tls.existingSecret
tls-key-file: tls.existingSecret
tls-trusted-ca-file: tls.trustedCASecret
tls-gossip-key-file: tls.gossipKeySecret
tls-client-cert-auth: tls.clientCertAuth
tls-peer-name: ""
tls-admin-names: tls.adminNames
tls-allow-plaintext: tls.allowPlaintext
{{- end }}

{{- define "mokv.checkSettings" -}}
{{- $given := dict }}
{{- range $name, $_ := .Values.config }}
{{- $_ := set $given $name (printf "config.%s" $name) }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if hasPrefix "MOKV_" .name }}
{{- $_ := set $given (trimPrefix "MOKV_" .name | lower | replace "_" "-") (printf "extraEnv: %s" .name) }}
{{- end }}
{{- end }}
{{- $own := include "mokv.ownSettings" . | fromYaml }}
{{- range $name, $place := $given }}
{{- if has $name (list "bootstrap" "force-new-cluster") }}
{{- fail (printf "%s: each pod could create a cluster of its own. Remove it; after the loss of a majority, follow docs/lost-majority.md." $place) }}
{{- else if eq $name "non-voter" }}
{{- fail (printf "%s: the pods form a cluster of their own, which needs voters. Remove it." $place) }}
{{- else if eq $name "confirm-joins" }}
{{- fail (printf "%s: a new pod could not join. Remove it." $place) }}
{{- else if get $own $name }}
{{- fail (printf "%s: the chart sets this. Use the value %s." $place (get $own $name)) }}
{{- else if hasKey $own $name }}
{{- fail (printf "%s: the chart sets this. Remove it." $place) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes .Values.auth. */}}
{{- define "mokv.checkUsers" -}}
{{- $user := .user | default "root" }}
{{- $users := .users | default dict }}
{{- if not .apply }}
{{- if or .users .roles }}
{{- fail "auth.users, auth.roles: nothing would create them, and the cluster would stay open. Set auth.apply, or remove them." }}
{{- else if .quotas }}
{{- fail "auth.quotas: nothing would set them. Set auth.apply, which also turns access control on, or remove them and use `mokv quota set`." }}
{{- end }}
{{- else if not .existingSecret }}
{{- fail "auth.apply: name the secret with the passwords in auth.existingSecret." }}
{{- else if hasKey $users $user }}
{{- fail (printf "auth.users.%s: this is auth.user, which the chart creates with auth.passwordKey and the role root. Remove it." $user) }}
{{- else if and (ne $user "root") (not (dig "root" "passwordKey" "" $users)) }}
{{- fail "auth.users.root.passwordKey: access control needs the user root. Name the key of its password." }}
{{- end }}
{{- end }}
