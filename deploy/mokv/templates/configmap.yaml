{{- /* A member that lost its volume must not make a cluster of fewer members than there were. */}}
{{- $old := lookup "v1" "ConfigMap" .Release.Namespace (include "mokv.fullname" .) | default dict }}
{{- $expected := dig "data" "bootstrap-expect" "0" $old | int }}
# What depends on the number of replicas: kept out of the pods' template, so that scaling restarts
# nobody. A member that has a cluster ignores it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
data:
  bootstrap-expect: {{ max $expected .Values.replicas | quote }}
  # A restored member needs a majority of the present number, also after a scale-down.
  restore-expect: {{ .Values.replicas | quote }}
