// Package harness starts servers, and connects clients whose pipelines a test can observe.
package harness

import (
	"bytes"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"mokv"
	"mokv/interop/cluster"
)

const (
	waitLimit    = time.Minute
	pollInterval = 10 * time.Millisecond
	parkedKey    = "parked by the harness"
)

// Check ends a test if err is not nil.
func Check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Until waits for a condition.
func Until(t testing.TB, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(waitLimit); !holds(); time.Sleep(pollInterval) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// Program returns the path in an environment variable that the script run sets.
func Program(t testing.TB, variable string) string {
	t.Helper()
	path := os.Getenv(variable)
	if path == "" {
		t.Fatalf("%s is not set; run these tests with make", variable)
	}
	return path
}

// StartCluster starts members of mökv for the rest of the test.
func StartCluster(t testing.TB, size int, flags ...string) cluster.Cluster {
	t.Helper()
	members := cluster.NewOfSize(size, Program(t, "MOKV"), t.TempDir(), append(flags, "--shards=1", "--bcrypt-cost=4", "--log-level=warn")...)
	t.Cleanup(func() {
		members.Kill()
		if t.Failed() {
			t.Log(members.Logs())
		}
	})
	Check(t, members.Start())
	return members
}

// Leader returns the member that leads.
func Leader(t testing.TB, members cluster.Cluster) (found *cluster.Member) {
	t.Helper()
	Until(t, "a member leads", func() bool {
		return slices.ContainsFunc(members, func(member *cluster.Member) bool {
			found = member
			leads, _ := member.IsLeader()
			return leads
		})
	})
	return found
}

// StartProcess runs another server for the rest of the test, in a new directory that has files.
func StartProcess(t testing.TB, files map[string]string, command ...string) {
	t.Helper()
	process := exec.CommandContext(t.Context(), command[0], command[1:]...)
	process.Dir = t.TempDir()
	for name, text := range files {
		Check(t, os.WriteFile(filepath.Join(process.Dir, name), []byte(text), 0o600))
	}

	var output bytes.Buffer
	process.Stdout, process.Stderr = &output, &output
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Check(t, process.Start())
	t.Cleanup(func() {
		_ = process.Wait()
		if t.Failed() {
			t.Logf("output of %s:\n%s", command[0], &output)
		}
	})
}

// Config returns the configuration of a client of all members.
func Config(members cluster.Cluster) (config clientv3.Config) {
	for _, member := range members {
		config.Endpoints = append(config.Endpoints, member.Endpoint)
	}
	return config
}

// Connect returns etcd's client without the package.
func Connect(t testing.TB, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Logger = zap.NewNop()
	client, err := clientv3.New(config)
	Check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// A Client has the package. One of its requests is always in flight, so that even sequential ones
// are pipelined.
type Client struct {
	*clientv3.Client
	// Opened counts the attempts to open a pipeline.
	Opened atomic.Int64
	// Answers counts the messages that have arrived in pipelines, apart from the first of each.
	Answers atomic.Int64
	// source is the address of the last of those.
	source atomic.Value
	parked chan struct{}
	// victims has the request of LoseAnswers, until a pipeline takes it.
	victims chan chan<- string
}

// ConnectWrapped returns etcd's client with the package.
func ConnectWrapped(t testing.TB, config clientv3.Config) *Client {
	t.Helper()
	c := &Client{parked: make(chan struct{}), victims: make(chan chan<- string, 1)}
	config.DialOptions = append(slices.Clip(config.DialOptions),
		grpc.WithChainUnaryInterceptor(c.park), grpc.WithChainStreamInterceptor(c.observe))
	c.Client = Connect(t, config)
	Check(t, mokv.Wrap(c.Client))

	go c.Get(c.Ctx(), parkedKey)
	<-c.parked
	return c
}

// AwaitPipeline reads until a pipeline for the metadata of ctx has answered.
func (c *Client) AwaitPipeline(ctx context.Context, t testing.TB) {
	t.Helper()
	before := c.Answers.Load()
	Until(t, "a pipeline answers", func() bool {
		_, _ = c.Get(ctx, "any")
		return c.Answers.Load() > before
	})
}

// Source returns the address from which a pipeline has last answered.
func (c *Client) Source() string {
	address, _ := c.source.Load().(string)
	return address
}

// LoseAnswers makes the next pipeline that answers drop all its messages, as a dying connection
// would. It returns that pipeline's address once a few are lost.
func (c *Client) LoseAnswers() string {
	address := make(chan string, 1)
	c.victims <- address
	return <-address
}

func (c *Client) park(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if read, ok := request.(*pb.RangeRequest); ok && string(read.Key) == parkedKey {
		close(c.parked)
		<-ctx.Done()
		return ctx.Err()
	}
	return invoke(ctx, method, request, response, conn, opts...)
}

func (c *Client) observe(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	if method != "/mokv.v1.Pipeline/Run" || err != nil {
		return stream, err
	}
	c.Opened.Add(1)
	return &observedStream{ClientStream: stream, client: c}, nil
}

type observedStream struct {
	grpc.ClientStream
	client    *Client
	hasLimits bool
}

func (s *observedStream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil {
		return err
	}
	if !s.hasLimits {
		s.hasLimits = true
		return nil
	}

	server, _ := peer.FromContext(s.Context())
	select {
	case address := <-s.client.victims:
		// The first message may have only reads, which are quicker than writes.
		err := s.ClientStream.RecvMsg(message)
		address <- server.Addr.String()
		for err == nil {
			err = s.ClientStream.RecvMsg(message)
		}
		return err
	default:
		s.client.source.Store(server.Addr.String())
		s.client.Answers.Add(1)
		return nil
	}
}

// EnableAuth turns access control on. The user alice may use the keys from "a" to before "m". Each
// user's password is its name.
func EnableAuth(t testing.TB, client *clientv3.Client) {
	t.Helper()
	ctx := t.Context()
	check := func(_ any, err error) {
		t.Helper()
		Check(t, err)
	}

	for _, name := range []string{"root", "alice"} {
		check(client.RoleAdd(ctx, name))
		check(client.UserAdd(ctx, name, name))
		check(client.UserGrantRole(ctx, name, name))
	}
	check(client.RoleGrantPermission(ctx, "alice", "a", "m", clientv3.PermissionType(clientv3.PermReadWrite)))
	check(client.AuthEnable(ctx))
}

// As returns config with the password of a user of EnableAuth.
func As(user string, config clientv3.Config) clientv3.Config {
	config.Username, config.Password = user, user
	return config
}
