package main

import (
	"flag"
	"testing"

	"github.com/dapr/components-contrib/state"
	"github.com/dapr/components-contrib/state/etcd"
	conformance "github.com/dapr/components-contrib/tests/conformance/state"
	"github.com/dapr/kit/logger"
)

// TestDaprConformance runs Dapr's tests of a state store, with the operations that Dapr requires of etcd.
// The arguments of the test program are the endpoints.
func TestDaprConformance(t *testing.T) {
	operations := []string{"transaction", "etag", "first-write", "ttl", "actorStateStore", "keyslike"}
	schemas := map[string]func(logger.Logger) state.Store{"etcd.v1": etcd.NewEtcdStateStoreV1, "etcd.v2": etcd.NewEtcdStateStoreV2}

	for name, newStore := range schemas {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, err := conformance.NewTestConfig(name, operations, map[string]any{"badEtag": "9999999"})
			if err != nil {
				t.Fatal(err)
			}
			// The tests expect to find only their own keys.
			properties := daprProperties(flag.Args())
			properties["keyPrefixPath"] = name
			conformance.ConformanceTests(t, properties, newStore(logger.NewLogger(name)), config)
		})
	}
}
