{{/*
What the objects are called, and the labels they are found by. Used by all templates.
*/}}

{{- define "mokv.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* At most 52 characters: Kubernetes adds an ordinal and a revision to it in names and labels. */}}
{{- define "mokv.fullname" -}}
{{- $name := include "mokv.name" . | lower }}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 52 | trimSuffix "-" }}
{{- else if contains $name .Release.Name }}
{{- .Release.Name | trunc 52 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name $name | trunc 52 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "mokv.headless" -}}
{{- include "mokv.fullname" . }}-headless
{{- end }}

{{/* A CronJob's name has at most 52 characters. The hash keeps shortened names apart. */}}
{{- define "mokv.backupName" -}}
{{- $name := include "mokv.fullname" . }}
{{- if gt (len $name) 45 }}
{{- $name = printf "%s-%s" (trunc 36 $name) (sha256sum $name | trunc 8) }}
{{- end }}
{{- $name }}-backup
{{- end }}

{{- define "mokv.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- default (include "mokv.fullname" .) .Values.serviceAccount.name }}
{{- else }}
{{- default "default" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* What tells this release's objects from others'. */}}
{{- define "mokv.releaseLabels" -}}
app.kubernetes.io/name: {{ include "mokv.name" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The members' pods. A StatefulSet's selector cannot change: neither may these. */}}
{{- define "mokv.memberLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* The pod of `helm test`. */}}
{{- define "mokv.testLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: test
{{- end }}

{{/* The pods that save backups. */}}
{{- define "mokv.backupLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: backup
{{- end }}

{{/* The pods that apply the users and roles. */}}
{{- define "mokv.authLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: auth
{{- end }}

{{/* The pods that keep the archive. */}}
{{- define "mokv.archiveLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: archive
{{- end }}

{{/* The pods that install the seccomp profile. */}}
{{- define "mokv.seccompLabels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/component: {{ printf "seccomp-%s" .Release.Namespace | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* Labels that change with the chart's version: for objects, never for pods and claims. */}}
{{- define "mokv.labels" -}}
{{ include "mokv.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}
