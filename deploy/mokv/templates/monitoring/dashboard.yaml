{{- $part := .Values.monitoring.dashboard }}
{{- if include "mokv.monitored" (list $ $part) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mokv.fullname" . }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with $part.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $part.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  # The same name in all releases: Grafana's sidecar then keeps one copy.
  mokv.json: |-
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
