{{/*
What values.schema.json cannot say, because it is about several values at once. Used by
statefulset.yaml, which every release renders.
*/}}

{{- define "mokv.checks" -}}
{{- $tls := .Values.tls }}
{{- if and $tls.enabled (eq (empty $tls.existingSecret) (not $tls.certManager.enabled)) }}
{{- fail "tls.enabled: the members need a certificate from one source. Set either tls.existingSecret or tls.certManager.enabled." }}
{{- end }}
{{- if and $tls.enabled $tls.certManager.enabled (empty $tls.certManager.issuerRef.name) }}
{{- fail "tls.certManager.issuerRef: name the Issuer or ClusterIssuer that signs the certificate." }}
{{- end }}
{{- if and (.Values.backup).enabled (empty .Values.backup.volume) }}
{{- fail "backup.volume: name a volume for the backups, such as {persistentVolumeClaim: {claimName: backups}}." }}
{{- end }}
{{- if and (.Values.archive).enabled (eq (empty .Values.archive.url) (empty .Values.archive.volume)) }}
{{- fail "archive.enabled: the archive needs one place. Set either archive.url or archive.volume." }}
{{- end }}
{{- $grace := .Values.terminationGracePeriodSeconds }}
{{- if le (mul $grace 1000) (int64 .Values.drainTimeoutMs) }}
{{- fail (printf "terminationGracePeriodSeconds: %v s is not longer than drainTimeoutMs, %v ms, so a member that stops could be killed while it drains. Raise the former or lower the latter." $grace .Values.drainTimeoutMs) }}
{{- end }}
{{- $ports := list .Values.rpcPort .Values.serfPort .Values.metricsPort }}
{{- if lt ($ports | uniq | len) 3 }}
{{- fail (printf "rpcPort, serfPort, metricsPort: %v are not three different ports. Choose others." (join ", " $ports)) }}
{{- end }}
{{- end }}
