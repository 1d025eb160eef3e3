{{- if include "mokv.hasPreStopHook" . }}
# Lets the preStop hook read how many replicas are wanted, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ include "mokv.fullname" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "mokv.fullname" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "mokv.serviceAccountName" . }}
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
