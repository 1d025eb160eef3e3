{{- if (.Values.seccompInstaller).enabled }}
# Copies a seccomp profile that allows io_uring to each node. A pod cannot bring a profile of its own.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  # Releases of other namespaces may have the same name.
  name: {{ printf "%s-%s" (include "mokv.fullname" .) .Release.Namespace | trunc 55 | trimSuffix "-" }}-seccomp
  namespace: {{ .Values.seccompInstaller.namespace }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "mokv.seccompLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "mokv.seccompLabels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: install
          image: {{ include "mokv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["/mokv", "seccomp-profile", "--install=/seccomp/mokv.json"]
          resources:
            {{- include "mokv.jobResources" . | nindent 12 }}
          # The directory belongs to root.
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: seccomp
              mountPath: /seccomp
      volumes:
        - name: seccomp
          hostPath:
            path: /var/lib/kubelet/seccomp
            type: DirectoryOrCreate
      {{- with include "mokv.otherScheduling" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
{{- end }}
