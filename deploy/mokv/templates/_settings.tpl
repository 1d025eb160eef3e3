{{/*
What the server is told, worked out from the values. Used by statefulset.yaml and tests/.
*/}}

{{- define "mokv.image" -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "mokv.dataDir" -}}
{{- printf "/var/lib/mokv/%s" (.Values.dataSubdirectory | default "") | clean }}
{{- end }}

{{/* The name that resolves to all members. */}}
{{- define "mokv.membersHost" -}}
{{- printf "%s.%s.svc.%s" (include "mokv.headless" .) .Release.Namespace .Values.clusterDomain }}
{{- end }}

{{/*
The name of all members, and the first pod's own. A server creates no cluster while a seed does not
resolve, so a pod that starts before DNS has the others cannot create a second one.
*/}}
{{- define "mokv.seeds" -}}
{{- $members := include "mokv.membersHost" . }}
{{- printf "%s:%v,%s-0.%s:%v" $members .Values.serfPort (include "mokv.fullname" .) $members .Values.serfPort }}
{{- end }}

{{/* Every pod by its own name, with commas between them. */}}
{{- define "mokv.podEndpoints" -}}
{{- $endpoints := list }}
{{- range $ordinal := until (int .Values.replicas) }}
{{- $host := printf "%s-%d.%s" (include "mokv.fullname" $) $ordinal (include "mokv.membersHost" $) }}
{{- $endpoints = append $endpoints (printf "%s:%v" $host $.Values.rpcPort) }}
{{- end }}
{{- join "," $endpoints }}
{{- end }}

{{/* This pod's own server, for what runs inside the pod. */}}
{{- define "mokv.ownEndpoint" -}}
{{- $loopback := ternary "[::1]" "127.0.0.1" (contains ":" .Values.listenIP) }}
{{- printf "%s:%v" $loopback .Values.rpcPort }}
{{- end }}

{{/* Returns "true" or "". After helm upgrade --reuse-values, the value may be missing. */}}
{{- define "mokv.hasPreStopHook" -}}
{{- if ne (toString .Values.preStopHook) "false" }}true{{ end }}
{{- end }}

{{/* The time for the preStop hook: the grace period without the time to drain, and a margin. */}}
{{- define "mokv.preStopSeconds" -}}
{{- sub (sub .Values.terminationGracePeriodSeconds 5) (divf .Values.drainTimeoutMs 1000 | ceil) | max 1 }}
{{- end }}

{{/* Returns "" where the server chooses. Without a CPU limit, it would count all cores of the node. */}}
{{- define "mokv.shards" -}}
{{- if .Values.shards }}
{{- .Values.shards }}
{{- else if not (dig "limits" "cpu" "" .Values.resources) }}1{{ end }}
{{- end }}

{{/* The flags for .Values.config. toJson writes a large number without an exponent. */}}
{{- define "mokv.configFlags" -}}
{{- range $name, $value := .Values.config }}
{{- $text := toJson $value }}
{{- if or (kindIs "string" $value) (kindIs "slice" $value) (kindIs "invalid" $value) }}
{{- $text = join "," $value }}
{{- end }}
{{- with $text }}
- {{ printf "--%s=%s" $name . | replace "$" "$$" | replace "$$(POD_NAME)" "$(POD_NAME)" | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* The protocol of the clients' port. Istio would conclude plaintext from the port's name. */}}
{{- define "mokv.appProtocol" -}}
{{- if not .Values.tls.enabled }}grpc{{ else if .Values.tls.allowPlaintext }}tcp{{ else }}tls{{ end }}
{{- end }}

{{/* The nodes that any pod of the release may use, apart from affinity. */}}
{{- define "mokv.scheduling" -}}
{{- range $name := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $name }}
{{ dict $name . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for pods that are no members, with the part of the affinity that concerns nodes. */}}
{{- define "mokv.otherScheduling" -}}
{{- include "mokv.scheduling" . }}
{{- with .Values.affinity.nodeAffinity }}
affinity:
  nodeAffinity:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Repeats the default of values.yaml, which is missing after helm upgrade --reuse-values. */}}
{{- define "mokv.jobResources" -}}
{{- (.Values.jobs).resources | default (dict "requests" (dict "cpu" "50m" "memory" "64Mi")) | toYaml }}
{{- end }}

{{/* The labels and annotations of a pod. Takes (list OWN_LABELS VALUES); the own labels win. */}}
{{- define "mokv.podMetadata" -}}
{{- $values := index . 1 | default dict -}}
labels:
  {{- merge (index . 0 | fromYaml) ($values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with $values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The affinity of the values; where it has no anti-affinity, the one that antiAffinity names. */}}
{{- define "mokv.affinity" -}}
{{- $affinity := deepCopy .Values.affinity }}
{{- $labels := include "mokv.memberLabels" . | fromYaml }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
{{- $rules := dict
      "required" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term))
      "preferred" (dict "preferredDuringSchedulingIgnoredDuringExecution"
        (list (dict "weight" 100 "podAffinityTerm" $term)))
      "none" dict }}
{{- $rule := get $rules .Values.antiAffinity }}
{{- if and $rule (not (hasKey $affinity "podAntiAffinity")) }}
{{- $_ := set $affinity "podAntiAffinity" $rule }}
{{- end }}
{{- with $affinity }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* The constraints of the values; where one has no labelSelector, it is about the members. */}}
{{- define "mokv.topologySpreadConstraints" -}}
{{- $labels := include "mokv.memberLabels" . | fromYaml }}
{{- $constraints := list }}
{{- range .Values.topologySpreadConstraints }}
{{- $about := hasKey . "labelSelector" | ternary dict (dict "labelSelector" (dict "matchLabels" $labels)) }}
{{- $constraints = append $constraints (merge $about .) }}
{{- end }}
{{- with $constraints }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* Whether a part of .Values.monitoring is on: "true" or "". Takes (list $ part). */}}
{{- define "mokv.monitored" -}}
{{- $root := index . 0 }}
{{- $enabled := (index . 1).enabled }}
{{- if eq (toString $enabled) "auto" }}
{{- if $root.Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}true{{ end }}
{{- else if $enabled }}true{{ end }}
{{- end }}

{{/*
The volumes with secrets: the certificate, its key, the CA and the gossip key; and the password. That is
a file, because a variable would keep its old value until the pod restarts.
*/}}
{{- define "mokv.secretVolumes" -}}
{{- if .Values.tls.enabled }}
- name: tls
  projected:
    defaultMode: 0440
    sources:
      {{- $certificate := default (printf "%s-tls" (include "mokv.fullname" .)) .Values.tls.existingSecret }}
      - secret:
          name: {{ $certificate }}
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
      - secret:
          name: {{ default $certificate .Values.tls.trustedCASecret }}
          items: [{key: ca.crt, path: ca.crt}]
      - secret:
          name: {{ default (printf "%s-gossip" (include "mokv.fullname" .)) .Values.tls.gossipKeySecret }}
          items: [{key: gossip.key, path: gossip.key}]
{{- end }}
{{- if (.Values.auth).existingSecret }}
- name: auth
  secret:
    secretName: {{ .Values.auth.existingSecret | quote }}
    defaultMode: 0440
    items: [{key: {{ .Values.auth.passwordKey | default "password" | quote }}, path: password}]
{{- end }}
{{- end }}

{{/* The mounts of those volumes. */}}
{{- define "mokv.secretMounts" -}}
{{- range include "mokv.secretVolumes" . | fromYamlArray }}
- name: {{ .name }}
  mountPath: /etc/mokv/{{ .name }}
  readOnly: true
{{- end }}
{{- end }}

{{/* What the pods of clients have in common. */}}
{{- define "mokv.clientPod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  {{- with .Values.podSecurityContext }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  # A client has no io_uring, so the members' profile is not needed.
  seccompProfile:
    type: RuntimeDefault
{{- include "mokv.otherScheduling" . }}
{{- end }}

{{/* The variables for the commands of a client in a pod with those volumes. */}}
{{- define "mokv.clientVariables" -}}
{{- if .Values.tls.enabled }}
- name: MOKV_CACERT
  value: /etc/mokv/tls/ca.crt
- name: MOKV_CERT
  value: /etc/mokv/tls/tls.crt
- name: MOKV_KEY
  value: /etc/mokv/tls/tls.key
{{- end }}
{{- if (.Values.auth).existingSecret }}
- name: MOKV_USER
  {{- /* Kubernetes expands $(NAME) and $$ in values. */}}
  value: {{ .Values.auth.user | default "root" | replace "$" "$$" | quote }}
- name: MOKV_PASSWORD_FILE
  value: /etc/mokv/auth/password
{{- end }}
{{- end }}

{{/* The DNS names of the members' certificate. */}}
{{- define "mokv.tlsNames" -}}
{{- $members := include "mokv.membersHost" . }}
{{- $service := printf "%s.%s" (include "mokv.fullname" .) .Release.Namespace }}
{{- $names := list $members (printf "*.%s" $members) (include "mokv.fullname" .) $service (printf "%s.svc" $service) }}
{{- concat $names (list (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost") | toYaml }}
{{- end }}
