{{- if .Values.networkPolicy.enabled }}
# The members' port is for members alone: whoever reaches it can be one.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mokv.memberLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: {{ .Values.serfPort }}
          protocol: TCP
        - port: {{ .Values.serfPort }}
          protocol: UDP
      from:
        - podSelector:
            matchLabels:
              {{- include "mokv.memberLabels" . | nindent 14 }}
    - ports:
        - port: {{ .Values.rpcPort }}
          protocol: TCP
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        # The commands in a member's pod look for the other members. `helm test` and backups ask each.
        - podSelector:
            matchLabels:
              {{- include "mokv.memberLabels" $ | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "mokv.testLabels" $ | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "mokv.backupLabels" $ | nindent 14 }}
        {{- if ($.Values.auth).apply }}
        - podSelector:
            matchLabels:
              {{- include "mokv.authLabels" $ | nindent 14 }}
        {{- end }}
        {{- if ($.Values.archive).enabled }}
        - podSelector:
            matchLabels:
              {{- include "mokv.archiveLabels" $ | nindent 14 }}
        {{- end }}
      {{- end }}
    - ports:
        - port: {{ .Values.metricsPort }}
          protocol: TCP
      {{- with .Values.networkPolicy.metrics }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
