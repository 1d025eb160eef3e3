// Package integration replaces the package of that name in etcd's tests. Its members are processes
// of mökv instead of embedded servers, and its clients have the Go package. It has only what the
// tests that ../run selects need.
package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"mokv/interop/cluster"
	"mokv/interop/harness"
)

const (
	RequestWaitTimeout = 5 * time.Second
	ThroughProxy       = false
	// DefaultMaxTxnOps stands for the constant of etcd's package embed.
	DefaultMaxTxnOps = 128
	maxRequestBytes  = 1536 << 10
)

type ClusterConfig struct {
	Size                     int
	QuotaBackendBytes        int64
	MaxRequestBytes          uint
	ClientMaxCallSendMsgSize int
	ClientMaxCallRecvMsgSize int
	UseBridge                bool
}

type Cluster struct {
	Members []*Member
	servers cluster.Cluster
}

// A Member is a server, and a client of that server alone.
type Member struct {
	ServerConfig serverConfig
	server       *cluster.Member
	client       *clientv3.Client
	bridge       Bridge
}

type serverConfig struct{}

// A Bridge has the connections of a member's client.
type Bridge struct {
	mu          sync.Mutex
	connections []net.Conn
}

func BeforeTest(testing.TB) {}

func NewCluster(t testing.TB, config *ClusterConfig) *Cluster {
	var flags []string
	if config.QuotaBackendBytes > 0 {
		// etcd rejects the put that would exceed its quota, and mökv the one after it.
		flags = append(flags, fmt.Sprint("--quota-bytes=", config.QuotaBackendBytes-maxRequestBytes))
	}
	if config.MaxRequestBytes > 0 {
		flags = append(flags, fmt.Sprint("--max-request-bytes=", config.MaxRequestBytes))
	}

	c := &Cluster{servers: harness.StartCluster(t, config.Size, flags...)}
	for _, server := range c.servers {
		member := &Member{server: server}
		member.client, _ = NewClient(t, clientv3.Config{
			Endpoints:          []string{server.Endpoint},
			MaxCallSendMsgSize: config.ClientMaxCallSendMsgSize,
			MaxCallRecvMsgSize: config.ClientMaxCallRecvMsgSize,
			DialOptions:        []grpc.DialOption{grpc.WithContextDialer(member.bridge.dial)},
		})
		c.Members = append(c.Members, member)
	}
	return c
}

// NewEndpoints starts a member, and returns its address.
func NewEndpoints(t testing.TB) []string {
	return harness.Config(harness.StartCluster(t, 1)).Endpoints
}

// NewClient returns a client with an open pipeline, which even its sequential requests use.
func NewClient(t testing.TB, config clientv3.Config) (*clientv3.Client, error) {
	client := harness.ConnectWrapped(t, config)
	client.AwaitPipeline(t.Context(), t)
	return client.Client, nil
}

func MakeMultiNodeClients(t testing.TB, c *Cluster, _ *[]*clientv3.Client) func() *clientv3.Client {
	return func() *clientv3.Client {
		client, _ := NewClient(t, harness.Config(cluster.Cluster{c.servers[rand.N(len(c.servers))]}))
		return client
	}
}

// CloseClients, TakeClient and Terminate leave their work to the end of the test.
func CloseClients(testing.TB, []*clientv3.Client) {}
func (c *Cluster) TakeClient(int)                 {}
func (c *Cluster) Terminate(testing.TB)           {}

func (c *Cluster) Client(member int) *clientv3.Client {
	return c.Members[member].client
}

func (c *Cluster) RandClient() *clientv3.Client {
	return c.Client(rand.N(len(c.Members)))
}

func (c *Cluster) WaitLeader(t testing.TB) int {
	return slices.Index(c.servers, harness.Leader(t, c.servers))
}

func (m *Member) Stop(t testing.TB) {
	harness.Check(t, m.server.Stop(syscall.SIGTERM))
}

// StopNotify is ready at once, because Stop waits for the exit.
func (m *Member) StopNotify() <-chan time.Time {
	return time.After(0)
}

func (m *Member) Restart(t testing.TB) {
	harness.Check(t, cluster.Cluster{m.server}.Start())
}

// WaitOK has nothing to wait for, because Restart returns once the member serves.
func (m *Member) WaitOK(testing.TB) {}

func (m *Member) Bridge() *Bridge {
	return &m.bridge
}

func (serverConfig) ReqTimeout() time.Duration {
	return RequestWaitTimeout
}

func (b *Bridge) dial(ctx context.Context, address string) (net.Conn, error) {
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err == nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.connections = append(b.connections, connection)
	}
	return connection, err
}

func (b *Bridge) DropConnections() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, connection := range b.connections {
		connection.Close()
	}
	b.connections = nil
}
