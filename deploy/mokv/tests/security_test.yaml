suite: what a member may do on its node
templates: [statefulset.yaml, seccomp.yaml]
tests:
  - it: runs as nobody special, and can write to its volume alone
    template: statefulset.yaml
    asserts:
      - equal:
          path: spec.template.spec.securityContext
          value:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
      - equal:
          path: spec.template.spec.containers[0].securityContext
          value:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      - equal: {path: spec.template.spec.enableServiceLinks, value: false}
  - it: takes a seccomp profile of the node
    template: statefulset.yaml
    set:
      seccompProfile: {type: Localhost, localhostProfile: profiles/mokv.json}
    asserts:
      - equal:
          path: spec.template.spec.securityContext.seccompProfile
          value: {type: Localhost, localhostProfile: profiles/mokv.json}
  - it: installs its own profile on the nodes, in a namespace that allows that
    set: {seccompInstaller: {enabled: true}}
    asserts:
      - equal:
          path: spec.template.spec.securityContext.seccompProfile
          value: {type: Localhost, localhostProfile: mokv.json}
        template: statefulset.yaml
      - equal: {path: metadata.namespace, value: kube-system}
        template: seccomp.yaml
      - equal:
          path: spec.template.spec.containers[0].command
          value: [/mokv, seccomp-profile, --install=/seccomp/mokv.json]
        template: seccomp.yaml
  - it: takes other contexts
    template: statefulset.yaml
    set:
      podSecurityContext: {runAsUser: 1000}
      securityContext: {readOnlyRootFilesystem: false}
    asserts:
      - equal: {path: spec.template.spec.securityContext.runAsUser, value: 1000}
      - equal:
          path: spec.template.spec.containers[0].securityContext.readOnlyRootFilesystem
          value: false
  - it: takes the runtime's default profile and a back end that it allows
    template: statefulset.yaml
    set: {seccompProfile.type: RuntimeDefault, io: epoll}
    asserts:
      - equal: {path: spec.template.spec.securityContext.seccompProfile, value: {type: RuntimeDefault}}
      - contains: {path: "spec.template.spec.containers[0].args", content: --io=epoll}
