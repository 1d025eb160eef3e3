{{- if .Values.tls.enabled }}
{{- $fullname := include "mokv.fullname" . }}
{{- if not .Values.tls.gossipKeySecret }}
# The key of gossip. It is made once, and stays the same in later upgrades.
{{- $old := lookup "v1" "Secret" .Release.Namespace (printf "%s-gossip" $fullname) | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $fullname }}-gossip
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
data:
  gossip.key: {{ dig "data" "gossip.key" (randBytes 32 | b64enc) $old }}
{{- end }}
{{- if .Values.tls.certManager.enabled }}
---
# The certificate of all members. Clients check its names, and members the one of the headless service.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $fullname }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  secretName: {{ $fullname }}-tls
  commonName: {{ $fullname }}
  dnsNames:
    {{- include "mokv.tlsNames" . | nindent 4 }}
  ipAddresses: ["127.0.0.1", "::1"]
  usages: [digital signature, key encipherment, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    rotationPolicy: Always
  issuerRef:
    {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
{{- end }}
{{- end }}
