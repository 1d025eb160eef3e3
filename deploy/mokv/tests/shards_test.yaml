suite: how many executors a member has
templates: [statefulset.yaml]
tests:
  - it: has one without a limit
    asserts: [{contains: {path: "spec.template.spec.containers[0].args", content: --shards=1}}]
  - it: has one with a limit of memory alone
    set: {resources.limits: {memory: 1Gi}}
    asserts: [{contains: {path: "spec.template.spec.containers[0].args", content: --shards=1}}]
  - it: leaves the choice to the server under a limit of CPU
    set: {resources.limits.cpu: 500m}
    asserts:
      - notContains: {path: "spec.template.spec.containers[0].args", content: --shards=1}
      - equal: {path: "spec.template.spec.containers[0].resources.limits.cpu", value: 500m}
      - equal: {path: "spec.template.spec.containers[0].resources.requests.cpu", value: 250m}
  - it: has as many as it is told, whatever the limit
    set: {resources.limits.cpu: 2, shards: 7}
    asserts: [{contains: {path: "spec.template.spec.containers[0].args", content: --shards=7}}]
