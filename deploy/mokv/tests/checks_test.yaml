suite: values that do not fit each other
templates: [statefulset.yaml]
tests:
  - it: refuses to kill a member that drains
    set: {drainTimeoutMs: 30000, terminationGracePeriodSeconds: 30}
    asserts:
      - failedTemplate:
          errorPattern: "30 s is not longer than drainTimeoutMs, 30000 ms.*Raise the former"
  - it: is content when a member can drain
    set: {drainTimeoutMs: 30000, terminationGracePeriodSeconds: 31}
    asserts:
      - contains:
          path: spec.template.spec.containers[0].lifecycle.preStop.exec.command
          content: --wait=1s
  - it: refuses one port for two purposes
    set: {metricsPort: 8400}
    asserts:
      - failedTemplate:
          errorPattern: "8400, 8401, 8400 are not three different ports"
  - it: refuses TLS without a certificate, or with two
    set: {tls: {enabled: true}}
    asserts:
      - failedTemplate:
          errorPattern: "Set either tls.existingSecret or tls.certManager.enabled"
  - it: refuses a certificate that is not signed
    set: {tls: {enabled: true, certManager: {enabled: true}}}
    asserts:
      - failedTemplate:
          errorPattern: "name the Issuer or ClusterIssuer"
