suite: archive
templates: [archive.yaml]
release: {name: kv, namespace: shop}
set:
  replicas: 1
  archive: {enabled: true}
tests:
  - it: is off by default
    set: {archive: {enabled: false}}
    asserts:
      - hasDocuments: {count: 0}
  - it: goes to a bucket with the variables of a secret
    set: {archive: {url: "s3://backups/kv", existingSecret: s3, retention: 30d}}
    documentIndex: 0
    asserts:
      - equal:
          path: spec.template.spec.containers[0].command
          value:
            - /mokv
            - archive
            - run
            - s3://backups/kv
            - --retention=30d
            - --metrics-addr=0.0.0.0:4000
            - --endpoints
            - kv-mokv-0.kv-mokv-headless.shop.svc.cluster.local:8400
      - equal: {path: "spec.template.spec.containers[0].envFrom", value: [{secretRef: {name: s3}}]}
      - equal: {path: spec.strategy, value: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 25%}}}
  - it: goes to a directory of a volume, which one pod mounts at a time
    set: {archive: {volume: {persistentVolumeClaim: {claimName: archive}}}}
    documentIndex: 0
    asserts:
      - equal: {path: "spec.template.spec.containers[0].command[3]", value: /archive/kv-mokv}
      - equal: {path: "spec.template.spec.containers[0].command[4]", value: "--metrics-addr=0.0.0.0:4000"}
      - equal: {path: spec.strategy.type, value: Recreate}
      - contains:
          path: spec.template.spec.volumes
          content: {name: archive, persistentVolumeClaim: {claimName: archive}}
