{{/*
The parts of the Jobs that apply the users, roles and quotas. Used by auth.yaml.
*/}}

{{/*
Returns "true" if the members are new, or if their first Job has not succeeded, as after a failed installation.
.Release.IsInstall would miss that, and a parent chart that adds mökv in an upgrade. Where Helm cannot read the
Kubernetes cluster, as in Argo CD, the members always count as new.
*/}}
{{- define "mokv.needsFirstAuthJob" -}}
{{- $fullname := include "mokv.fullname" . }}
{{- $isNeeded := empty (lookup "v1" "ConfigMap" .Release.Namespace $fullname) }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (regexMatch (printf "^%s-auth-[0-9a-f]{5}$" $fullname) .metadata.name) (not (.status).succeeded) }}
{{- $isNeeded = true }}
{{- end }}
{{- end }}
{{- if $isNeeded }}true{{ end }}
{{- end }}

{{/* The template of their pods. Takes (list $ FILE), with the name of a file in their ConfigMap. */}}
{{- define "mokv.authPod" -}}
{{- $file := index . 1 }}
{{- with index . 0 -}}
metadata:
  {{- include "mokv.podMetadata" (list (include "mokv.authLabels" .) .Values.jobs) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "mokv.clientPod" . | nindent 2 }}
  containers:
    - name: auth
      image: {{ include "mokv.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command:
        - /mokv
        - auth
        - apply
        - /etc/mokv/users/{{ $file }}
        - --timeout=2m
        - --endpoints
        - {{ include "mokv.podEndpoints" . }}
      env:
        {{- include "mokv.clientVariables" . | trim | nindent 8 }}
      resources:
        {{- include "mokv.jobResources" . | nindent 8 }}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      volumeMounts:
        - {name: users, mountPath: /etc/mokv/users, readOnly: true}
        - {name: passwords, mountPath: /etc/mokv/passwords, readOnly: true}
        {{- include "mokv.secretMounts" . | trim | nindent 8 }}
  volumes:
    - name: users
      configMap:
        name: {{ include "mokv.fullname" . }}-auth
    # The other pods get only their own password.
    - name: passwords
      secret:
        secretName: {{ .Values.auth.existingSecret | quote }}
        defaultMode: 0440
    {{- include "mokv.secretVolumes" . | trim | nindent 4 }}
{{- end }}
{{- end }}
