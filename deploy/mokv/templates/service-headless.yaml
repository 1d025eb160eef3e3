# For members and Prometheus: gives each pod a name, and lists all of them, ready or not. Members
# are ready only when they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mokv.headless" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    app.kubernetes.io/component: members
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "mokv.memberLabels" . | nindent 4 }}
  # Without a cluster IP these only name ports. Gossip's is not among them: a patch of a service
  # cannot tell one number in UDP from the same in TCP.
  ports:
    - name: grpc
      port: {{ .Values.rpcPort }}
      targetPort: grpc
      appProtocol: {{ include "mokv.appProtocol" . }}
    - name: members
      port: {{ .Values.serfPort }}
      targetPort: members
      appProtocol: tcp
    - name: metrics
      port: {{ .Values.metricsPort }}
      targetPort: metrics
