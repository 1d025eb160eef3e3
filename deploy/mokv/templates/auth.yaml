{{- if (.Values.auth).apply }}
{{- $auth := .Values.auth }}
{{- $name := printf "%s-auth" (include "mokv.fullname" .) }}
{{- $own := dict "passwordKey" ($auth.passwordKey | default "password") "roles" (list "root") }}
{{- $users := dict }}
{{- range $user, $values := set (deepCopy ($auth.users | default dict)) ($auth.user | default "root") $own }}
{{- $entry := dict "roles" ($values.roles | default list) }}
{{- with $values.passwordKey }}
{{- $_ := set $entry "password-file" (printf "/etc/mokv/passwords/%s" .) }}
{{- if or (eq $user "root") (has "root" $entry.roles) }}
{{- $_ := set $entry "previous-password-file" (printf "/etc/mokv/passwords/previous-%s" .) }}
{{- end }}
{{- end }}
{{- $_ := set $users $user $entry }}
{{- end }}
{{- $file := dict "enabled" true "roles" ($auth.roles | default dict) "users" $users | toPrettyJson }}
{{- $pod := include "mokv.authPod" (list . "auth.yaml") }}
{{- $needsFirstJob := include "mokv.needsFirstAuthJob" . }}
# The files for `mokv auth apply`. They have no passwords.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
data:
  auth.yaml: |
    {{- $file | nindent 4 }}
  {{- with $auth.quotas }}
  {{- /* JSON has a large number without an exponent. */}}
  quotas.yaml: |
    {{- dict "quotas" . | toPrettyJson | nindent 4 }}
  {{- end }}
{{- if $needsFirstJob }}
---
# Applies the users to a new cluster, which takes no keys until then. With --wait, Flux or Argo CD, the hook below
# starts only once a parent chart's pods are ready, and those may wait for their keys.
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A Job cannot change, so each change gets a new one. It has no TTL, since Argo CD would create it again. */}}
  name: {{ $name }}-{{ list $file $pod .Chart.Version .Release.Revision | toJson | sha256sum | trunc 5 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  # The members may wait for hours for their nodes or volumes.
  backoffLimit: 30
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: auth, operator: In, values: [2]}
  template:
    {{- $pod | nindent 4 }}
{{- end }}
---
# Applies the users in each installation, upgrade and rollback. Helm waits for this hook, and fails with it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    # The hooks of a parent chart may need the users.
    helm.sh/hook-weight: "-10"
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  ttlSecondsAfterFinished: 86400
  # Another attempt repairs no mistake in the file (2). It repairs a refused login (5, 6) only if the other Job has
  # just turned access control on.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: auth, operator: In, values: {{ if $needsFirstJob }}[2]{{ else }}[2, 5, 6]{{ end }}}
  template:
    {{- $pod | nindent 4 }}
{{- if $auth.quotas }}
---
# Sets the quotas after the users. A refused quota must neither leave the cluster open nor keep a changed password
# from it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "mokv.fullname" . }}-quotas
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-weight: "-9"
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  ttlSecondsAfterFinished: 86400
  # Another attempt helps only if the cluster was unavailable (4).
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: auth, operator: In, values: [1, 2, 5, 6]}
  template:
    {{- include "mokv.authPod" (list . "quotas.yaml") | nindent 4 }}
{{- end }}
{{- end }}
