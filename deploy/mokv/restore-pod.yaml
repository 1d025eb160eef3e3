# Recreates the claim of the first member, and restores a backup there. docs/restore.md has the steps.
# The names are for the release `kv` in the namespace `shop`, with backups on the claim `backups`.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-kv-mokv-0}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: restore}
spec:
  restartPolicy: Never
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: restore
      image: IMAGE
      resources: {requests: {cpu: 250m, memory: 256Mi}}
      command: [/mokv, snapshot, restore, /backup/BACKUP]
      args:
        - --data-dir=/var/lib/mokv
        - --node-name=kv-mokv-0
        - --bind-addr=kv-mokv-0.kv-mokv-headless.shop.svc.cluster.local:8401
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: data, mountPath: /var/lib/mokv}, {name: backup, mountPath: /backup}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-kv-mokv-0}}
    - {name: backup, persistentVolumeClaim: {claimName: backups}}
