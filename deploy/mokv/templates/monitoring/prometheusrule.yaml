{{- $part := .Values.monitoring.prometheusRule }}
{{- if include "mokv.monitored" (list $ $part) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with $part.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
