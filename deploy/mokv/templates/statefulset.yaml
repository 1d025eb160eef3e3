{{- include "mokv.checks" . }}
# The members. All have the same flags: no pod is special.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mokv.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mokv.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "mokv.headless" . }}
  # A new cluster needs all members at once, and so does one whose nodes all restarted. The preStop hook
  # keeps a rollout from stopping two at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  persistentVolumeClaimRetentionPolicy:
    {{- toYaml .Values.persistentVolumeClaimRetentionPolicy | nindent 4 }}
  selector:
    matchLabels:
      {{- include "mokv.memberLabels" . | nindent 6 }}
  template:
    metadata:
      {{- include "mokv.podMetadata" (list (include "mokv.memberLabels" .) .Values) | nindent 6 }}
    spec:
      serviceAccountName: {{ include "mokv.serviceAccountName" . }}
      # Only the preStop hook uses the token.
      automountServiceAccountToken: {{ include "mokv.hasPreStopHook" . | default false }}
      # A service named mokv would set variables such as MOKV_PORT.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $context := deepCopy (.Values.podSecurityContext | default dict) }}
      {{- if .Values.seccompProfile }}
      {{- $_ := set $context "seccompProfile" .Values.seccompProfile }}
      {{- else if (.Values.seccompInstaller).enabled }}
      {{- $_ := set $context "seccompProfile" (dict "type" "Localhost" "localhostProfile" "mokv.json") }}
      {{- end }}
      securityContext:
        {{- toYaml $context | nindent 8 }}
      containers:
        - name: mokv
          image: {{ include "mokv.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: ["/mokv"]
          args:
            - serve
            - --node-name=$(POD_NAME)
            - --data-dir={{ include "mokv.dataDir" . }}
            - --bind-addr=$(POD_NAME).{{ include "mokv.membersHost" . }}:{{ .Values.serfPort }}
            - "--listen-ip={{ .Values.listenIP }}"
            - --rpc-port={{ .Values.rpcPort }}
            - --metrics-port={{ .Values.metricsPort }}
            - --start-join-addrs={{ include "mokv.seeds" . }}
            - --min-voters={{ .Values.minVoters }}
            - --dead-server-timeout-ms={{ int64 .Values.deadServerTimeoutMs }}
            - --drain-timeout-ms={{ int64 .Values.drainTimeoutMs }}
            {{- with include "mokv.shards" . }}
            - --shards={{ . }}
            {{- end }}
            - --io={{ .Values.io | default "auto" }}
            - --log-level={{ .Values.logLevel }}
            - --log-format={{ .Values.logFormat }}
            {{- if .Values.tls.enabled }}
            - --tls-cert-file=/etc/mokv/tls/tls.crt
            - --tls-key-file=/etc/mokv/tls/tls.key
            - --tls-trusted-ca-file=/etc/mokv/tls/ca.crt
            - --tls-gossip-key-file=/etc/mokv/tls/gossip.key
            - --tls-peer-name={{ include "mokv.membersHost" . }}
            - --tls-client-cert-auth={{ .Values.tls.clientCertAuth | default false }}
            - --tls-allow-plaintext={{ .Values.tls.allowPlaintext | default false }}
            {{- with .Values.tls.adminNames }}
            - --tls-admin-names={{ join "," . }}
            {{- end }}
            {{- end }}
            {{- with include "mokv.configFlags" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MOKV_BOOTSTRAP_EXPECT
              valueFrom:
                configMapKeyRef:
                  name: {{ include "mokv.fullname" . }}
                  key: bootstrap-expect
            - name: MOKV_RESTORE_EXPECT
              valueFrom:
                configMapKeyRef:
                  name: {{ include "mokv.fullname" . }}
                  key: restore-expect
            - name: MOKV_CONFIRM_MOVES
              value: "true"
            {{- /* Without the policy, the leader expects a new pod because the seeds resolve to it. */}}
            {{- if .Values.networkPolicy.enabled }}
            - name: MOKV_OPEN_JOINS
              value: "true"
            {{- end }}
            {{- if (.Values.auth).apply }}
            - name: MOKV_AWAIT_AUTH
              value: "true"
            {{- end }}
            {{- if or .Values.finishUpgradeAfter (eq (toString .Values.finishUpgradeAfter) "0") }}
            - name: MOKV_FINISH_UPGRADE_AFTER
              value: {{ toString .Values.finishUpgradeAfter | quote }}
            {{- end }}
            # For the preStop hook, and for `kubectl exec POD -- /mokv ...`.
            - name: MOKV_ENDPOINTS
              value: {{ include "mokv.ownEndpoint" . | quote }}
            - name: MOKV_DATA_DIR
              value: {{ include "mokv.dataDir" . }}
            {{- with include "mokv.clientVariables" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- if include "mokv.hasPreStopHook" . }}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: STATEFULSET_NAME
              value: {{ include "mokv.fullname" . }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: grpc
              containerPort: {{ .Values.rpcPort }}
            - name: members
              containerPort: {{ .Values.serfPort }}
            - name: members-udp
              containerPort: {{ .Values.serfPort }}
              protocol: UDP
            - name: metrics
              containerPort: {{ .Values.metricsPort }}
          startupProbe:
            httpGet: {port: metrics, path: /health/startup}
            {{- toYaml .Values.startupProbe | nindent 12 }}
          readinessProbe:
            httpGet: {port: metrics, path: /health/readiness}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          livenessProbe:
            httpGet: {port: metrics, path: /health/liveness}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          {{- if include "mokv.hasPreStopHook" . }}
          lifecycle:
            preStop:
              exec:
                command:
                  - /mokv
                  - pre-stop
                  - --wait={{ include "mokv.preStopSeconds" . }}s
                  {{- /* A login hashes the password at a low priority, which is slow on a busy node. */}}
                  {{- if (.Values.auth).existingSecret }}
                  - --timeout=30s
                  {{- end }}
          {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/mokv
            {{- with include "mokv.secretMounts" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- with concat (include "mokv.secretVolumes" . | fromYamlArray) (.Values.extraVolumes | default list) }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "mokv.affinity" . }}
      affinity:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with include "mokv.topologySpreadConstraints" . }}
      topologySpreadConstraints:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with include "mokv.scheduling" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
  volumeClaimTemplates:
    # The API server adds these two fields, and Argo CD would find a difference without them.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "mokv.memberLabels" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage }}
