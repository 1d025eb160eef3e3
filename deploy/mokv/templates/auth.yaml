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
# The file for `mokv auth apply`. It has no passwords.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
data:
  auth.yaml: |
    {{- dict "enabled" true "roles" ($auth.roles | default dict) "users" $users | toPrettyJson | nindent 4 }}
---
# Applies that file. As a hook it runs in each upgrade, and Helm fails if the cluster stays open.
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
  # Another attempt repairs neither a mistake in the file nor a refused login.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: auth, operator: In, values: [2, 5, 6]}
  template:
    metadata:
      {{- include "mokv.podMetadata" (list (include "mokv.authLabels" .) .Values.jobs) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "mokv.clientPod" . | nindent 6 }}
      containers:
        - name: auth
          image: {{ include "mokv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - /mokv
            - auth
            - apply
            - /etc/mokv/users/auth.yaml
            - --timeout=2m
            - --endpoints
            - {{ include "mokv.podEndpoints" . }}
          env:
            {{- include "mokv.clientVariables" . | trim | nindent 12 }}
          resources:
            {{- include "mokv.jobResources" . | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: users, mountPath: /etc/mokv/users, readOnly: true}
            - {name: passwords, mountPath: /etc/mokv/passwords, readOnly: true}
            {{- include "mokv.secretMounts" . | trim | nindent 12 }}
      volumes:
        - name: users
          configMap:
            name: {{ $name }}
        # The other pods get only their own password.
        - name: passwords
          secret:
            secretName: {{ $auth.existingSecret | quote }}
            defaultMode: 0440
        {{- include "mokv.secretVolumes" . | trim | nindent 8 }}
{{- end }}
