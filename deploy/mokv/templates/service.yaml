# For clients: only members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    app.kubernetes.io/component: clients
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- /* Kubernetes refuses this field in a Service of another type. */}}
  {{- if and (eq .Values.service.type "LoadBalancer") .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml .Values.service.loadBalancerSourceRanges | nindent 4 }}
  {{- end }}
  selector:
    {{- include "mokv.memberLabels" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.rpcPort }}
      targetPort: grpc
      appProtocol: {{ include "mokv.appProtocol" . }}
