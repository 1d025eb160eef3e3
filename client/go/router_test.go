package mokv

import (
	"context"
	"errors"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func TestWrapRejectsAKVThatIsAlreadyWrapped(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		for name, kv := range map[string]clientv3.KV{
			"a second Wrap":     f.client.KV,
			"a namespace":       namespace.NewKV(clientv3.NewKV(f.client), "tenant/"),
			"another transport": clientv3.NewKVFromKVClient(pb.NewKVClient(f.client.ActiveConnection()), f.client),
		} {
			f.client.KV = kv
			if err := Wrap(f.client); !errors.Is(err, ErrAlreadyWrapped) || f.client.KV != kv {
				f.Errorf("%s: %v", name, err)
			}
		}

		if Wrap(clientv3.NewCtxClient(f.Context())) == nil {
			f.Error("a client without a connection was wrapped")
		}
	})
}

func TestALoneRequestIsUnaryAndOpensNoPipeline(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		for range 3 {
			f.expect(f.put(f.Context()), viaUnary)
		}
		f.expectNewStreams(0)
	})
}

func TestOnlySmallRequestsArePipelined(t *testing.T) {
	inTxn := func(op clientv3.Op) clientv3.Op {
		return clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpTxn(nil, []clientv3.Op{op}, nil)})
	}
	prefix := clientv3.WithPrefix()
	cases := map[string]struct {
		op    clientv3.Op
		route int64
	}{
		"get":                  {clientv3.OpGet("k"), viaPipeline},
		"put":                  {clientv3.OpPut("k", "v"), viaPipeline},
		"large put":            {clientv3.OpPut("k", strings.Repeat("v", maxRequestBytes)), viaUnary},
		"list":                 {clientv3.OpGet("k", prefix), viaUnary},
		"short list":           {clientv3.OpGet("k", prefix, clientv3.WithLimit(maxListedKeys)), viaPipeline},
		"long list":            {clientv3.OpGet("k", prefix, clientv3.WithLimit(maxListedKeys+1)), viaUnary},
		"count":                {clientv3.OpGet("k", prefix, clientv3.WithCountOnly()), viaPipeline},
		"delete":               {clientv3.OpDelete("k", prefix), viaPipeline},
		"delete that lists":    {clientv3.OpDelete("k", prefix, clientv3.WithPrevKV()), viaUnary},
		"transaction":          {inTxn(clientv3.OpPut("k", "v")), viaPipeline},
		"transaction and list": {inTxn(clientv3.OpGet("k", prefix)), viaUnary},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			test(t, clientv3.Config{}, func(f *fixture) {
				stream := f.open(f.Context())
				request := f.start(f.Context(), c.op)
				stream.succeed(stream.calls()...)
				f.expect(request, c.route)
			})
		})
	}
}

func TestReadsAreUnaryWhileTheirResponsesAreLarge(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		f.get(f.Context())
		stream.sendResult(stream.calls()[0].id, rangeField, &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Value: make([]byte, 300<<10)}}})

		// Three small responses bring the average from 18.75 KiB below 16 KiB.
		for range 3 {
			f.expect(f.get(f.Context()), viaUnary)
		}
		read := f.get(f.Context())
		stream.succeed(stream.calls()...)
		f.expect(read, viaPipeline)
	})
}

func TestEachKindOfMetadataHasItsOwnRoute(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		withLeader := clientv3.WithRequireLeader(f.Context())
		plain, leaderStream := f.open(f.Context()), f.open(withLeader)
		if plain.requiresLeader() || !leaderStream.requiresLeader() {
			f.Fatal("a stream has the wrong metadata")
		}

		write := f.put(withLeader)
		leaderStream.succeed(leaderStream.calls()...)
		f.expect(write, viaPipeline)

		f.expect(f.put(metadata.AppendToOutgoingContext(f.Context(), "trace", "7")), viaUnary)
		f.expect(f.put(metadata.AppendToOutgoingContext(withLeader, "trace", "7")), viaUnary)
		f.expectNewStreams(0)
	})
}

func TestTheMessageLimitsOfTheClientApply(t *testing.T) {
	test(t, clientv3.Config{MaxCallSendMsgSize: 100, MaxCallRecvMsgSize: 200}, func(f *fixture) {
		stream := f.open(f.Context())
		tooLarge := f.outcome(f.start(f.Context(), clientv3.OpPut("k", strings.Repeat("v", 100)))).err
		if status.Code(tooLarge) != codes.ResourceExhausted || len(stream.calls()) > 0 {
			f.Errorf("a large request: %v", tooLarge)
		}

		read := f.get(f.Context())
		stream.sendResult(stream.calls()[0].id, rangeField, &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Value: make([]byte, 200)}}})
		expected := status.Error(codes.ResourceExhausted, "grpc: received message larger than max (206 vs. 200)")
		if err := f.outcome(read).err; !errors.Is(err, expected) {
			f.Errorf("a large response: %v", err)
		}
	})
}

func TestARequestWhoseContextHasEndedIsNotSent(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		before := f.unaryCalls.Load()
		ctx, cancel := context.WithCancel(f.Context())
		cancel()

		if err := f.outcome(f.put(ctx)).err; err != context.Canceled {
			f.Errorf("got %v", err)
		}
		if len(stream.calls()) > 0 || f.unaryCalls.Load() != before {
			f.Error("the request was sent")
		}
	})
}
