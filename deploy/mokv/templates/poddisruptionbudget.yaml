{{- if .Values.podDisruptionBudget.enabled }}
# Has nodes drained one member at a time: the next is evicted when the last is ready again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Otherwise two members that are not ready would block the drain of both nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "mokv.memberLabels" . | nindent 6 }}
{{- end }}
