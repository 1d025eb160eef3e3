{{- $part := .Values.monitoring.serviceMonitor }}
{{- if include "mokv.monitored" (list $ $part) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with $part.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The label `job` of the metrics is the release's name.
  jobLabel: app.kubernetes.io/instance
  selector:
    matchLabels:
      {{- include "mokv.releaseLabels" . | nindent 6 }}
      app.kubernetes.io/component: members
  endpoints:
    - port: metrics
      {{- with $part.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
