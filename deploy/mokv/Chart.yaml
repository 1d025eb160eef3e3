apiVersion: v2
name: mokv
description: A replicated in-memory key-value store, without an operator
type: application
# The chart's own version: raise it with every change of the chart.
version: 0.13.0
# The version in Cargo.toml, which is also the image's tag.
appVersion: 0.13.0
# The oldest whose schemas the objects are tested against; see tests/deploy/chart.
kubeVersion: ">=1.29.0-0"
keywords: [database, key-value, raft, grpc]
maintainers:
  - name: The mökv authors
annotations:
  category: Database
  licenses: MIT
