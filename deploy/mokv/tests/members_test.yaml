suite: what a member is started with
templates: [statefulset.yaml, configmap.yaml]
release: {name: kv, namespace: shop}
tests:
  - it: gives every pod the same flags, and names only through the pod's own name
    template: statefulset.yaml
    asserts:
      - equal:
          path: spec.template.spec.containers[0].command
          value: [/mokv]
      - equal:
          path: spec.template.spec.containers[0].args
          value:
            - serve
            - --node-name=$(POD_NAME)
            - --data-dir=/var/lib/mokv
            - --bind-addr=$(POD_NAME).kv-mokv-headless.shop.svc.cluster.local:8401
            - --listen-ip=0.0.0.0
            - --rpc-port=8400
            - --metrics-port=4000
            - --start-join-addrs=kv-mokv-headless.shop.svc.cluster.local:8401,kv-mokv-0.kv-mokv-headless.shop.svc.cluster.local:8401
            - --min-voters=3
            - --dead-server-timeout-ms=600000
            - --drain-timeout-ms=10000
            - --shards=1
            - --io=auto
            - --log-level=info
            - --log-format=text
      - notExists: {path: spec.template.spec.initContainers}

  - it: sets the end of an upgrade by a variable
    template: statefulset.yaml
    set:
      finishUpgradeAfter: 0
    asserts:
      - contains:
          path: spec.template.spec.containers[0].env
          content: {name: MOKV_FINISH_UPGRADE_AFTER, value: "0"}

  - it: hands each setting to its flag
    template: statefulset.yaml
    set:
      rpcPort: 9400
      serfPort: 9401
      metricsPort: 9000
      listenIP: "::"
      clusterDomain: example.org
      minVoters: 5
      deadServerTimeoutMs: 1000000
      drainTimeoutMs: 20000
      shards: 4
      logLevel: debug
      logFormat: json
    asserts:
      - equal:
          path: spec.template.spec.containers[0].args
          value:
            - serve
            - --node-name=$(POD_NAME)
            - --data-dir=/var/lib/mokv
            - --bind-addr=$(POD_NAME).kv-mokv-headless.shop.svc.example.org:9401
            - "--listen-ip=::"
            - --rpc-port=9400
            - --metrics-port=9000
            - --start-join-addrs=kv-mokv-headless.shop.svc.example.org:9401,kv-mokv-0.kv-mokv-headless.shop.svc.example.org:9401
            - --min-voters=5
            - --dead-server-timeout-ms=1000000
            - --drain-timeout-ms=20000
            - --shards=4
            - --io=auto
            - --log-level=debug
            - --log-format=json
      - contains:
          path: spec.template.spec.containers[0].env
          content: {name: MOKV_ENDPOINTS, value: "[::1]:9400"}
      - equal:
          path: spec.template.spec.containers[0].ports
          value:
            - {name: grpc, containerPort: 9400}
            - {name: members, containerPort: 9401}
            - {name: members-udp, containerPort: 9401, protocol: UDP}
            - {name: metrics, containerPort: 9000}

  - it: starts all members at once and replaces them one by one
    template: statefulset.yaml
    asserts:
      - equal: {path: spec.replicas, value: 3}
      - equal: {path: spec.serviceName, value: kv-mokv-headless}
      - equal: {path: spec.podManagementPolicy, value: Parallel}
      - equal: {path: spec.updateStrategy, value: {type: RollingUpdate}}

  - it: takes the number of members that make a cluster from the ConfigMap
    template: statefulset.yaml
    asserts:
      - contains:
          path: spec.template.spec.containers[0].env
          content:
            name: MOKV_BOOTSTRAP_EXPECT
            valueFrom: {configMapKeyRef: {name: kv-mokv, key: bootstrap-expect}}
      - contains:
          path: spec.template.spec.containers[0].env
          content:
            name: MOKV_RESTORE_EXPECT
            valueFrom: {configMapKeyRef: {name: kv-mokv, key: restore-expect}}

  - it: has the replicas in the ConfigMap, as text
    template: configmap.yaml
    set: {replicas: 5}
    asserts:
      - equal: {path: metadata.name, value: kv-mokv}
      - equal: {path: data, value: {bootstrap-expect: "5", restore-expect: "5"}}

  - it: takes the image of the chart's version, or another
    template: statefulset.yaml
    asserts:
      - matchRegex: {path: "spec.template.spec.containers[0].image", pattern: '^mokv:\d+\.\d+\.\d+$'}
      - equal: {path: "spec.template.spec.containers[0].imagePullPolicy", value: IfNotPresent}
      - notExists: {path: spec.template.spec.imagePullSecrets}
  - it: takes another image
    template: statefulset.yaml
    set:
      image: {repository: example.org/kv, tag: "1.2", pullPolicy: Always}
      imagePullSecrets: [{name: pull}]
    asserts:
      - equal: {path: "spec.template.spec.containers[0].image", value: "example.org/kv:1.2"}
      - equal: {path: "spec.template.spec.containers[0].imagePullPolicy", value: Always}
      - equal: {path: spec.template.spec.imagePullSecrets, value: [{name: pull}]}

  - it: keeps its volumes unless told otherwise
    template: statefulset.yaml
    asserts:
      - equal:
          path: spec.persistentVolumeClaimRetentionPolicy
          value: {whenDeleted: Retain, whenScaled: Retain}
      - equal:
          path: spec.volumeClaimTemplates[0].spec
          value: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
      - contains:
          path: spec.template.spec.containers[0].volumeMounts
          content: {name: data, mountPath: /var/lib/mokv}
      - notExists: {path: spec.template.spec.volumes}
  - it: takes the volumes' size, class and retention from the values
    template: statefulset.yaml
    set:
      storage: 20Gi
      storageClass: fast
      persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
    asserts:
      - equal:
          path: spec.persistentVolumeClaimRetentionPolicy
          value: {whenDeleted: Delete, whenScaled: Delete}
      - equal:
          path: spec.volumeClaimTemplates[0].spec
          value:
            accessModes: [ReadWriteOnce]
            storageClassName: fast
            resources: {requests: {storage: 20Gi}}

  - it: probes the three health services
    template: statefulset.yaml
    asserts:
      - equal:
          path: spec.template.spec.containers[0].startupProbe
          value:
            httpGet: {port: metrics, path: /health/startup}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 360
      - equal:
          path: spec.template.spec.containers[0].readinessProbe
          value:
            httpGet: {port: metrics, path: /health/readiness}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
      - equal:
          path: spec.template.spec.containers[0].livenessProbe
          value:
            httpGet: {port: metrics, path: /health/liveness}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
  - it: takes the probes' patience from the values
    template: statefulset.yaml
    set:
      startupProbe: {periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 3}
      readinessProbe.failureThreshold: 7
      livenessProbe.timeoutSeconds: 9
    asserts:
      - equal:
          path: spec.template.spec.containers[0].startupProbe
          value:
            httpGet: {port: metrics, path: /health/startup}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 3
      - equal: {path: "spec.template.spec.containers[0].readinessProbe.failureThreshold", value: 7}
      - equal: {path: "spec.template.spec.containers[0].livenessProbe.timeoutSeconds", value: 9}

  - it: labels pods and claims with nothing that a new chart version changes
    template: statefulset.yaml
    chart: {version: 9.9.9}
    asserts:
      - equal:
          path: spec.selector.matchLabels
          value: &labels
            app.kubernetes.io/name: mokv
            app.kubernetes.io/instance: kv
            app.kubernetes.io/component: member
      - equal: {path: spec.template.metadata.labels, value: *labels}
      - equal: {path: "spec.volumeClaimTemplates[0].metadata.labels", value: *labels}
      - equal: {path: 'metadata.labels["helm.sh/chart"]', value: mokv-9.9.9}
      - notExists: {path: spec.template.metadata.annotations}
  - it: adds labels and annotations to the pods, but replaces none of its own
    template: statefulset.yaml
    set:
      podLabels: {team: shop, app.kubernetes.io/component: other}
      podAnnotations: {note: hello}
    asserts:
      - equal:
          path: spec.template.metadata.labels
          value:
            app.kubernetes.io/name: mokv
            app.kubernetes.io/instance: kv
            app.kubernetes.io/component: member
            team: shop
      - equal: {path: spec.template.metadata.annotations, value: {note: hello}}
