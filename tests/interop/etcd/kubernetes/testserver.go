// Package testserver replaces the package of Kubernetes that embeds etcd. It runs $SERVER_BINARY.
package testserver

import (
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"k8s.io/apiserver/mokv/cluster"
	recording "k8s.io/apiserver/pkg/storage/testing"
)

// Config has the settings of etcd that the tests change.
type Config struct {
	WatchProgressNotifyInterval time.Duration
	QuotaBackendBytes           int64
}

// RunEtcd runs a cluster until the test ends, and returns a client of a follower.
func RunEtcd(t testing.TB, changes ...func(*Config)) *kubernetes.Client {
	var config Config
	for _, change := range changes {
		change(&config)
	}

	var flags []string
	if config.WatchProgressNotifyInterval > 0 {
		interval := config.WatchProgressNotifyInterval.Milliseconds()
		flags = append(flags, fmt.Sprintf("--watch-progress-notify-interval=%dms", interval))
	}
	if config.QuotaBackendBytes > 0 {
		flags = append(flags, fmt.Sprintf("--quota-bytes=%d", config.QuotaBackendBytes))
	}
	members := cluster.New(os.Getenv("SERVER_BINARY"), t.TempDir(), flags...)
	t.Cleanup(func() {
		members.Kill()
		if t.Failed() {
			t.Log(members.Logs())
		}
	})
	require.NoError(t, members.Start())
	follower := members[slices.IndexFunc(members, func(member *cluster.Member) bool {
		leads, err := member.IsLeader()
		require.NoError(t, err)
		return !leads
	})]

	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{follower.Endpoint}, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	// Some tests count the requests of the client.
	lists := recording.NewKubernetesRecorder(client.Kubernetes)
	client.Kubernetes, client.KV = lists, recording.NewKVRecorder(client.KV, lists)
	return client
}
