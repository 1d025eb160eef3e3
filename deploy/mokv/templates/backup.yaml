{{- if (.Values.backup).enabled }}
# Saves the store to a volume, at intervals.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "mokv.backupName" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          {{- include "mokv.podMetadata" (list (include "mokv.backupLabels" .) .Values.jobs) | nindent 10 }}
        spec:
          restartPolicy: OnFailure
          {{- include "mokv.clientPod" . | nindent 10 }}
          containers:
            - name: backup
              image: {{ include "mokv.image" . | quote }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - /mokv
                - snapshot
                - save
                - /backup/$(JOB_NAME).mokv
                - --keep={{ .Values.backup.keep }}
                - --timeout=30s
                - --endpoints
                - {{ include "mokv.podEndpoints" . }}
              env:
                - name: JOB_NAME
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.labels['job-name']
                {{- with include "mokv.clientVariables" . | trim }}
                {{- . | nindent 16 }}
                {{- end }}
              resources:
                {{- include "mokv.jobResources" . | nindent 16 }}
              securityContext:
                {{- toYaml .Values.securityContext | nindent 16 }}
              volumeMounts:
                - name: backup
                  mountPath: /backup
                {{- with include "mokv.secretMounts" . | trim }}
                {{- . | nindent 16 }}
                {{- end }}
          volumes:
            - name: backup
              {{- toYaml .Values.backup.volume | nindent 14 }}
            {{- with include "mokv.secretVolumes" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
{{- end }}
