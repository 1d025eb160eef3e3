suite: what a user is told after an install
templates: [NOTES.txt]
release: {name: kv, namespace: shop}
tests:
  - it: prints commands with the release's own names
    asserts:
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop rollout status statefulset/kv-mokv --timeout=5m$'}
      - matchRegexRaw: {pattern: '(?m)^  helm test kv --namespace shop$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop exec kv-mokv-0 -- /mokv set greeting hello$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop exec kv-mokv-0 -- /mokv get greeting$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop exec kv-mokv-0 -- /mokv status$'}
      - matchRegexRaw: {pattern: '(?m)^  kv-mokv\.shop\.svc\.cluster\.local:8400$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop port-forward service/kv-mokv 8400:8400$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop logs kv-mokv-0$'}
      - notMatchRegexRaw: {pattern: even number}
  - it: prints the ports, domain and names of the values
    set: {rpcPort: 9400, clusterDomain: example.org, fullnameOverride: store}
    asserts:
      - matchRegexRaw: {pattern: '(?m)^  store\.shop\.svc\.example\.org:9400$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop port-forward service/store 9400:9400$'}
      - matchRegexRaw: {pattern: '(?m)^  kubectl --namespace shop exec store-0 -- /mokv status$'}
  - it: warns of an even number of members
    set: {replicas: 4}
    asserts:
      - matchRegexRaw: {pattern: An even number of members survives no more failures}
  - it: does not warn of the runtime's default profile
    set: {seccompProfile.type: RuntimeDefault}
    asserts:
      - notMatchRegexRaw: {pattern: WARNING}
  - it: warns if that profile blocks the chosen back end
    set: {seccompProfile.type: RuntimeDefault, io: uring}
    asserts:
      - matchRegexRaw: {pattern: "WARNING: io is uring"}
  - it: names the global values that it ignores
    set:
      global: {storageClass: fast, imageRegistry: "", imagePullSecrets: [pull], team: shop}
    asserts:
      - matchRegexRaw: {pattern: '(?m)^  global\.storageClass: set storageClass instead$'}
      - matchRegexRaw: {pattern: '(?m)^  global\.imagePullSecrets: set imagePullSecrets instead$'}
      - matchRegexRaw: {pattern: '(?m)^  global\.team$'}
      - notMatchRegexRaw: {pattern: imageRegistry}
