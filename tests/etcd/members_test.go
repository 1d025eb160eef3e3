//go:build e2e

package common

import (
	"os"
	"strconv"

	"go.etcd.io/etcd/tests/v3/framework/config"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
)

// Runs each test with one member and with three. This file's init comes after that of e2e_test.go.
func init() {
	if port, err := strconv.Atoi(os.Getenv("FIRST_PORT")); err == nil {
		e2e.EtcdProcessBasePort = port
	}
	clusterTestCases = func() []testCase {
		return []testCase{
			{name: "one member", config: config.ClusterConfig{ClusterSize: 1}},
			{name: "three members", config: config.ClusterConfig{ClusterSize: 3}},
		}
	}
}
