suite: the user of hooks, backups and tests
release: {name: kv, namespace: shop}
set:
  auth: {existingSecret: kv-root}
  backup: {enabled: true, volume: {emptyDir: {}}}
tests:
  - it: is given to the members, for their hook
    template: statefulset.yaml
    asserts:
      - contains: {path: "spec.template.spec.containers[0].env", content: &user {name: MOKV_USER, value: root}}
      - contains:
          path: spec.template.spec.containers[0].env
          content: &file {name: MOKV_PASSWORD_FILE, value: /etc/mokv/auth/password}
      - contains:
          path: spec.template.spec.containers[0].volumeMounts
          content: &mount {name: auth, mountPath: /etc/mokv/auth, readOnly: true}
      - contains:
          path: spec.template.spec.volumes
          content: &volume
            name: auth
            secret: {secretName: kv-root, defaultMode: 0440, items: [{key: password, path: password}]}
      - contains: {path: "spec.template.spec.containers[0].lifecycle.preStop.exec.command", content: --timeout=30s}
  - it: is given to backups
    template: backup.yaml
    asserts:
      - contains: {path: "spec.jobTemplate.spec.template.spec.containers[0].env", content: *user}
      - contains: {path: "spec.jobTemplate.spec.template.spec.containers[0].env", content: *file}
      - contains: {path: "spec.jobTemplate.spec.template.spec.containers[0].volumeMounts", content: *mount}
      - contains: {path: spec.jobTemplate.spec.template.spec.volumes, content: *volume}
  - it: is given to the test
    template: tests/read-write.yaml
    asserts:
      - equal: {path: "spec.containers[0].env", value: [*user, *file]}
      - equal: {path: "spec.containers[0].volumeMounts", value: [*mount]}
      - equal: {path: spec.volumes, value: [*volume]}
  - it: may have another name and key, beside a certificate
    template: tests/read-write.yaml
    set:
      auth: {user: "ops:$(HOME)", passwordKey: etcd-root-password}
      tls: {enabled: true, existingSecret: certificate}
    asserts:
      - contains: {path: "spec.containers[0].env", content: {name: MOKV_USER, value: "ops:$$(HOME)"}}
      - contains: {path: "spec.containers[0].env", content: {name: MOKV_CERT, value: /etc/mokv/tls/tls.crt}}
      - lengthEqual: {path: "spec.containers[0].volumeMounts", count: 2}
      - equal: {path: "spec.volumes[1].secret.items[0].key", value: etcd-root-password}
  - it: is absent without a secret
    template: tests/read-write.yaml
    set: {auth: {existingSecret: ""}}
    asserts:
      - notExists: {path: "spec.containers[0].env"}
      - notExists: {path: spec.volumes}
  - it: gets a warning without TLS
    template: NOTES.txt
    asserts:
      - matchRegexRaw: {pattern: "WARNING: without tls.enabled, passwords"}
