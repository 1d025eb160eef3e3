# `helm test`: writes and reads through every pod, by its own name.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "mokv.fullname" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  {{- $labels := printf "%s\napp.kubernetes.io/component: test" (include "mokv.labels" .) }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "mokv.podMetadata" (list $labels (merge (dict "podAnnotations" $hook) (.Values.jobs | default dict))) | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "mokv.clientPod" . | nindent 2 }}
  containers:
    - name: check
      image: {{ include "mokv.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command:
        - /mokv
        - check
        - helm-test/{{ include "mokv.fullname" . }}
        - --timeout=30s
        - --endpoints
        - {{ include "mokv.podEndpoints" . }}
      resources:
        {{- include "mokv.jobResources" . | nindent 8 }}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      {{- with include "mokv.clientVariables" . | trim }}
      env:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with include "mokv.secretMounts" . | trim }}
      volumeMounts:
        {{- . | nindent 8 }}
      {{- end }}
  {{- with include "mokv.secretVolumes" . | trim }}
  volumes:
    {{- . | nindent 4 }}
  {{- end }}
