{{- if (.Values.archive).enabled }}
{{- $archive := .Values.archive }}
{{- $name := printf "%s-archive" (include "mokv.fullname" .) }}
# Keeps a bucket or a volume within seconds of the store.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  replicas: {{ $archive.replicas | default 1 }}
  strategy:
    {{- if $archive.volume }}
    # The volume may be one that only a single node can mount.
    type: Recreate
    {{- else }}
    # Kubernetes' defaults. Recreate forbids them, and Helm 4 removes only fields that it has set.
    type: RollingUpdate
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 25%}
    {{- end }}
  selector:
    matchLabels:
      {{- include "mokv.archiveLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "mokv.podMetadata" (list (include "mokv.archiveLabels" .) $archive) | nindent 6 }}
    spec:
      {{- include "mokv.clientPod" . | nindent 6 }}
      {{- with $archive.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      containers:
        - name: archive
          image: {{ include "mokv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - /mokv
            - archive
            - run
            - {{ $archive.url | default (printf "/archive/%s" (include "mokv.fullname" .)) | replace "$" "$$" | quote }}
            {{- with $archive.retention }}
            - --retention={{ . }}
            {{- end }}
            - --metrics-addr={{ ternary "[::]" "0.0.0.0" (contains ":" .Values.listenIP) }}:{{ .Values.metricsPort }}
            - --endpoints
            - {{ include "mokv.podEndpoints" . }}
          {{- with concat (include "mokv.clientVariables" . | fromYamlArray) ($archive.extraEnv | default list) }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $archive.existingSecret }}
          envFrom:
            - secretRef:
                name: {{ . | quote }}
          {{- end }}
          ports:
            - name: metrics
              containerPort: {{ .Values.metricsPort }}
          {{- with $archive.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if $archive.volume }}
            - name: archive
              mountPath: /archive
            {{- end }}
            {{- with include "mokv.secretMounts" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with $archive.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # For a backup on its way, and for changes while the bucket is down.
        - name: tmp
          emptyDir: {}
        {{- with $archive.volume }}
        - name: archive
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- with include "mokv.secretVolumes" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- with $archive.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
# For Prometheus.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    app.kubernetes.io/component: archive
spec:
  clusterIP: None
  selector:
    {{- include "mokv.archiveLabels" . | nindent 4 }}
  ports:
    - name: metrics
      port: {{ .Values.metricsPort }}
      targetPort: metrics
{{- $part := .Values.monitoring.serviceMonitor }}
{{- if include "mokv.monitored" (list $ $part) }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
    {{- with $part.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "mokv.archiveLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      {{- with $part.interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- end }}
