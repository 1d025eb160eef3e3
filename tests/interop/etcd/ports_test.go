//go:build e2e

package common

import (
	"os"
	"strconv"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
)

// Gives each job its own ports.
func init() {
	if port, err := strconv.Atoi(os.Getenv("FIRST_PORT")); err == nil {
		e2e.EtcdProcessBasePort = port
	}
}
