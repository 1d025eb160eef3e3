suite: the ordinary Job that opens a new cluster
templates: [auth.yaml]
release: {name: kv, namespace: shop, upgrade: true, revision: 2}
set:
  auth: {apply: true, existingSecret: kv-root}
kubernetesProvider:
  scheme:
    v1/ConfigMap: {gvr: {version: v1, resource: configmaps}, namespaced: true}
    batch/v1/Job: {gvr: {group: batch, version: v1, resource: jobs}, namespaced: true}
tests:
  - it: runs when an upgrade of a parent chart adds the members
    asserts:
      - hasDocuments: {count: 3}
      - {matchRegex: {path: metadata.name, pattern: "^kv-mokv-auth-[0-9a-f]{5}$"}, documentIndex: 1}
      - {notExists: {path: metadata.annotations}, documentIndex: 1}
  - it: runs again after a failed installation
    kubernetesProvider:
      objects:
        - &installed {apiVersion: v1, kind: ConfigMap, metadata: {name: kv-mokv, namespace: shop}}
        - {apiVersion: batch/v1, kind: Job, metadata: {name: kv-mokv-auth-0a1b2, namespace: shop}, status: {}}
    asserts:
      - hasDocuments: {count: 3}
  - it: leaves other upgrades to the hook, which gives up at a refused login
    kubernetesProvider:
      objects:
        - *installed
        - {apiVersion: batch/v1, kind: Job, metadata: {name: kv-mokv-auth-0a1b2, namespace: shop}, status: {succeeded: 1.0}}
        - {apiVersion: batch/v1, kind: Job, metadata: {name: kv-mokv-auth, namespace: shop}, status: {}}
    asserts:
      - hasDocuments: {count: 2}
      - {equal: {path: "spec.podFailurePolicy.rules[0].onExitCodes.values", value: [2, 5, 6]}, documentIndex: 1}
  - it: does not turn access control on before the rollout of a running release
    kubernetesProvider:
      objects:
        - *installed
        - {apiVersion: batch/v1, kind: Job, metadata: {name: other-mokv-auth-0a1b2, namespace: shop}, status: {}}
    asserts:
      - hasDocuments: {count: 2}
