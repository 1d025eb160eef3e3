// Package interop tests the Go package in client/go against real servers: make go-client.
package interop

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"mokv/interop/harness"
)

const (
	comparedRequests = 1000
	grantedLease     = 7
	maxTxnOps        = 6
	// The client's limit is low enough that some requests exceed it.
	maxSendBytes = 4000
)

// A generator makes requests, of which many are invalid. Few keys make them affect each other.
type generator struct {
	*rand.Rand
	revision int64
}

func (g *generator) pick[T any](choices ...T) T {
	return choices[g.IntN(len(choices))]
}

func (g *generator) key() string {
	if g.IntN(20) == 0 {
		// alice may not use "z".
		return g.pick("", "z", "b\x00\xff")
	}
	return g.pick("a", "b", "b/1", "b/2", "c", "d")
}

func (g *generator) value() string {
	return strings.Repeat(g.pick("x", "y"), g.pick(0, 0, 1, 1, 5, 5, 100, 1500, 1500, 3000, maxSendBytes))
}

// options returns each of its arguments with a probability of a quarter.
func (g *generator) options(all ...clientv3.OpOption) (chosen []clientv3.OpOption) {
	for _, option := range all {
		if g.IntN(4) == 0 {
			chosen = append(chosen, option)
		}
	}
	return chosen
}

func (g *generator) span() clientv3.OpOption {
	return g.pick(clientv3.WithPrefix(), clientv3.WithRange(g.key()), clientv3.WithRange("m"), clientv3.WithFromKey())
}

func (g *generator) compare() clientv3.Cmp {
	relation := g.pick("=", "!=", "<", ">")
	return g.pick(
		clientv3.Compare(clientv3.Value(g.key()), relation, "x"),
		clientv3.Compare(clientv3.Version(g.key()), relation, g.IntN(4)),
		clientv3.Compare(clientv3.CreateRevision(g.key()), relation, 0).WithPrefix(),
		clientv3.Compare(clientv3.ModRevision(g.key()), relation, g.revision-g.Int64N(4)),
		clientv3.Compare(clientv3.LeaseValue(g.key()), relation, grantedLease),
	)
}

func (g *generator) operation(depth int) clientv3.Op {
	switch kind := g.IntN(10); {
	case kind < 3:
		return clientv3.OpGet(g.key(), g.options(
			g.span(), clientv3.WithLimit(g.Int64N(5)), clientv3.WithLimit(10), clientv3.WithSerializable(),
			g.pick(clientv3.WithKeysOnly(), clientv3.WithCountOnly(), clientv3.WithMinModRev(g.revision-5)),
			clientv3.WithRev(g.revision+g.pick[int64](-200, -3, 0, 9)),
			clientv3.WithSort(clientv3.SortTarget(g.IntN(6)), clientv3.SortOrder(g.IntN(3))),
		)...)
	case kind < 6:
		return clientv3.OpPut(g.key(), g.value(), g.options(
			clientv3.WithPrevKV(), clientv3.WithLease(g.pick[clientv3.LeaseID](grantedLease, grantedLease, 99)),
			g.pick(clientv3.WithIgnoreValue(), clientv3.WithIgnoreLease()),
		)...)
	case kind < 7 || depth == 2:
		return clientv3.OpDelete(g.key(), g.options(g.span(), clientv3.WithPrevKV())...)
	}

	var compares []clientv3.Cmp
	for range g.IntN(3) {
		compares = append(compares, g.compare())
	}
	var branches [2][]clientv3.Op
	for i := range branches {
		for range g.pick(0, 1, 1, 1, 2, 2, 3) {
			branches[i] = append(branches[i], g.operation(depth+1))
		}
		if g.IntN(40) == 0 {
			branches[i] = slices.Repeat([]clientv3.Op{clientv3.OpGet("a")}, maxTxnOps+1)
		}
	}
	return clientv3.OpTxn(compares, branches[0], branches[1])
}

// message returns the response without the fields in which two clusters differ.
func message(response clientv3.OpResponse) (proto.Message, int64) {
	all := []interface {
		proto.Message
		GetHeader() *pb.ResponseHeader
	}{
		(*pb.RangeResponse)(response.Get()), (*pb.PutResponse)(response.Put()),
		(*pb.DeleteRangeResponse)(response.Del()), (*pb.TxnResponse)(response.Txn()),
	}
	for _, candidate := range all {
		if header := candidate.GetHeader(); header != nil {
			header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
			return candidate, header.Revision
		}
	}
	return nil, 0
}

// describe returns all that a caller can learn from an error.
func describe(err error) string {
	text := fmt.Sprintf("%T %v", err, err)
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			text += fmt.Sprint(" ", info.Reason, info.Metadata)
		}
	}
	return text
}

// prepare starts a member with a lease and users, and returns the configuration of its clients.
func prepare(t *testing.T) clientv3.Config {
	config := harness.Config(harness.StartCluster(t, 1, fmt.Sprint("--max-txn-ops=", maxTxnOps)))
	anonymous := harness.Connect(t, config)
	_, err := clientv3.RetryLeaseClient(anonymous).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: grantedLease, TTL: 3600})
	harness.Check(t, err)
	harness.EnableAuth(t, anonymous)

	config.MaxCallSendMsgSize = maxSendBytes
	return config
}

// SEED=N chooses other requests.
func TestRandomRequestsHaveTheSameOutcomes(t *testing.T) {
	t.Parallel()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("SEED"), "1"), 10, 64)
	harness.Check(t, err)

	plainConfig, wrappedConfig := prepare(t), prepare(t)
	plain, wrapped := map[string]*clientv3.Client{}, map[string]*harness.Client{}
	for _, user := range []string{"root", "alice"} {
		plain[user] = harness.Connect(t, harness.As(user, plainConfig))
		wrapped[user] = harness.ConnectWrapped(t, harness.As(user, wrappedConfig))
	}

	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0))}
	pipelined := map[string]int{}
	for number := range comparedRequests {
		if number%200 == 199 {
			for _, root := range []clientv3.KV{plain["root"], wrapped["root"]} {
				_, err := root.Compact(t.Context(), g.revision)
				harness.Check(t, err)
			}
		}

		user, operation := g.pick("root", "alice"), g.operation(0)
		ctx := g.pick(t.Context(), clientv3.WithRequireLeader(t.Context()))
		answers := wrapped[user].Answers.Load()
		expected, expectedErr := plain[user].Do(ctx, operation)
		found, foundErr := wrapped[user].Do(ctx, operation)

		expectedMessage, revision := message(expected)
		foundMessage, _ := message(found)
		if describe(foundErr) != describe(expectedErr) || !proto.Equal(foundMessage, expectedMessage) {
			t.Fatalf("request %d, %+v:\nwith the package: %v, %s\nwithout it: %v, %s",
				number, operation, foundMessage, describe(foundErr), expectedMessage, describe(expectedErr))
		}

		g.revision = max(g.revision, revision)
		if wrapped[user].Answers.Load() > answers {
			pipelined[describe(foundErr)]++
		}
	}

	t.Logf("outcomes in pipelines: %v", pipelined)
	for _, outcome := range []error{
		nil, rpctypes.ErrEmptyKey, rpctypes.ErrKeyNotFound, rpctypes.ErrValueProvided, rpctypes.ErrLeaseProvided,
		rpctypes.ErrLeaseNotFound, rpctypes.ErrDuplicateKey, rpctypes.ErrTooManyOps, rpctypes.ErrCompacted,
		rpctypes.ErrFutureRev, rpctypes.ErrPermissionDenied,
	} {
		if pipelined[describe(outcome)] == 0 && seed == 1 {
			t.Errorf("no pipelined request had the outcome %v", outcome)
		}
	}
}

func TestLargeResponses(t *testing.T) {
	t.Parallel()
	config := harness.Config(harness.StartCluster(t, 1))
	client := harness.ConnectWrapped(t, config)
	for _, key := range []string{"k/1", "k/2", "k/3"} {
		_, err := client.Put(t.Context(), key, strings.Repeat("v", 1<<20))
		harness.Check(t, err)
	}

	// The server rejects this range in a pipeline.
	client.AwaitPipeline(t.Context(), t)
	answers := client.Answers.Load()
	response, err := client.Get(t.Context(), "k/", clientv3.WithPrefix(), clientv3.WithLimit(10))
	harness.Check(t, err)
	if len(response.Kvs) != 3 || client.Answers.Load() == answers {
		t.Errorf("got %d keys, after %d answers in pipelines", len(response.Kvs), client.Answers.Load()-answers)
	}

	config.MaxCallRecvMsgSize = 1 << 20
	limited := harness.ConnectWrapped(t, config)
	limited.AwaitPipeline(t.Context(), t)
	_, found := limited.Get(t.Context(), "k/1")
	_, expected := harness.Connect(t, config).Get(t.Context(), "k/1")
	if expected == nil || describe(found) != describe(expected) {
		t.Errorf("with the package: %v\nwithout it: %v", found, expected)
	}
}

func TestRequireLeaderFailsWithoutAMajority(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3)
	client := harness.ConnectWrapped(t, harness.Config(members[:1]))
	ctx := clientv3.WithRequireLeader(t.Context())
	client.AwaitPipeline(ctx, t)

	// Once the member knows that it has no majority, it rejects such writes before it proposes them.
	members[1:].Kill()
	plain := harness.Connect(t, harness.Config(members[:1]))
	harness.Until(t, "the member rejects calls", func() bool {
		_, err := plain.Put(ctx, "k", "v")
		return errors.Is(err, rpctypes.ErrNoLeader)
	})

	// The first write meets the open pipeline, and the second is unary.
	for range 2 {
		if _, err := client.Put(ctx, "k", "v"); !errors.Is(err, rpctypes.ErrNoLeader) {
			t.Fatalf("got %v", err)
		}
	}

	harness.Check(t, members.Start())
	client.AwaitPipeline(ctx, t)
}
