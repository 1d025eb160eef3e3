suite: who reaches whom
templates: [service.yaml, service-headless.yaml, networkpolicy.yaml]
release: {name: kv, namespace: shop}
tests:
  - it: sends clients to members that are ready
    template: service.yaml
    asserts:
      - equal: {path: metadata.name, value: kv-mokv}
      - equal: {path: spec.type, value: ClusterIP}
      - notExists: {path: spec.publishNotReadyAddresses}
      - notExists: {path: metadata.annotations}
      - equal: {path: spec.ports, value: [{name: grpc, port: 8400, targetPort: grpc, appProtocol: grpc}]}
      - equal:
          path: spec.selector
          value: &members
            app.kubernetes.io/name: mokv
            app.kubernetes.io/instance: kv
            app.kubernetes.io/component: member
  - it: opens the clients' service to others
    template: service.yaml
    set:
      rpcPort: 9400
      service: {type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.0/8], annotations: {internal: "true"}}
    asserts:
      - equal: {path: spec.type, value: LoadBalancer}
      - equal: {path: spec.loadBalancerSourceRanges, value: [10.0.0.0/8]}
      - equal: {path: metadata.annotations, value: {internal: "true"}}
      - equal: {path: "spec.ports[0].port", value: 9400}

  - it: names all members, ready or not
    template: service-headless.yaml
    asserts:
      - equal: {path: metadata.name, value: kv-mokv-headless}
      - equal: {path: spec.clusterIP, value: None}
      - equal: {path: spec.publishNotReadyAddresses, value: true}
      - equal: {path: spec.selector, value: *members}
      - equal:
          path: spec.ports
          value:
            - {name: grpc, port: 8400, targetPort: grpc, appProtocol: grpc}
            - {name: members, port: 8401, targetPort: members, appProtocol: tcp}
            - {name: metrics, port: 4000, targetPort: metrics}

  - it: lets only members reach the members' port
    template: networkpolicy.yaml
    asserts:
      - equal: {path: spec.policyTypes, value: [Ingress]}
      - equal: {path: spec.podSelector.matchLabels, value: *members}
      - equal:
          path: spec.ingress
          value:
            - from: [{podSelector: {matchLabels: *members}}]
              ports:
                - {port: 8401, protocol: TCP}
                - {port: 8401, protocol: UDP}
            - ports: [{port: 8400, protocol: TCP}]
            - ports: [{port: 4000, protocol: TCP}]
  - it: lets only some reach the other ports
    template: networkpolicy.yaml
    set:
      networkPolicy:
        clients: [{podSelector: {matchLabels: {app: shop}}}]
        metrics: [{namespaceSelector: {matchLabels: {name: monitoring}}}]
    asserts:
      - equal:
          path: spec.ingress[1].from
          value:
            - podSelector: {matchLabels: {app: shop}}
            - podSelector: {matchLabels: *members}
            - podSelector:
                matchLabels:
                  app.kubernetes.io/name: mokv
                  app.kubernetes.io/instance: kv
                  app.kubernetes.io/component: test
            - podSelector:
                matchLabels:
                  app.kubernetes.io/name: mokv
                  app.kubernetes.io/instance: kv
                  app.kubernetes.io/component: backup
      - equal:
          path: spec.ingress[2].from
          value: [{namespaceSelector: {matchLabels: {name: monitoring}}}]
  - it: restricts nobody
    template: networkpolicy.yaml
    set: {networkPolicy.enabled: false}
    asserts: [{hasDocuments: {count: 0}}]
