package interop

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"mokv/interop/harness"
)

const (
	workersPerClient = 24
	historyKeys      = 32
	historyPrefix    = "history/"
	// The pace leaves CPU time to the servers, and keeps the history short enough to check.
	workerInterval = 20 * time.Millisecond
	// A client counts as served after this many further successes.
	progressRequests = 200
	// lenientTimeout ends no request that the cluster can serve, even on a busy machine.
	lenientTimeout = 30 * time.Second
)

// A request is a get, a put, or a put if the key has a version. Each put has a unique value.
type request struct {
	key string
	// value is empty in a get.
	value string
	// ifVersion is negative if a put has no condition.
	ifVersion int64
}

// A register is the state of a key. Its version exposes a write that was applied twice.
type register struct {
	value   string
	version int64
}

// A response has the state before its request, which every request returns.
type response struct {
	before register
	err    error
}

var registerModel = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, output any) (bool, any) {
		before, sent, received := state.(register), input.(request), output.(response)
		if received.err == nil && received.before != before {
			return false, before
		}
		if sent.value == "" || (sent.ifVersion >= 0 && sent.ifVersion != before.version) {
			return true, before
		}
		return true, register{sent.value, before.version + 1}
	},
}

// A load makes requests with several clients, and records them in one history.
type load struct {
	t       *testing.T
	began   time.Time
	timeout time.Duration
	stop    context.CancelFunc
	workers sync.WaitGroup
	values  atomic.Int64
	// succeeded has a counter for each client.
	succeeded []atomic.Int64

	mu      sync.Mutex
	history []porcupine.Operation
}

func startLoad(t *testing.T, timeout time.Duration, clients ...clientv3.KV) *load {
	ctx, stop := context.WithCancel(t.Context())
	l := &load{t: t, began: time.Now(), timeout: timeout, stop: stop, succeeded: make([]atomic.Int64, len(clients))}
	t.Cleanup(l.workers.Wait)
	for number, client := range clients {
		for range workersPerClient {
			l.workers.Go(func() { l.work(ctx, number, client) })
		}
	}
	l.awaitProgress()
	return l
}

func (l *load) work(running context.Context, number int, client clientv3.KV) {
	versions := map[string]int64{}
	for ticks := time.Tick(workerInterval); running.Err() == nil; <-ticks {
		sent := request{key: fmt.Sprint(historyPrefix, rand.N(historyKeys)), ifVersion: -1}
		if rand.N(3) > 0 {
			sent.value = fmt.Sprint(l.values.Add(1))
			if rand.N(2) == 0 {
				sent.ifVersion = versions[sent.key] + rand.Int64N(3)
			}
		}

		ctx, cancel := context.WithTimeout(l.t.Context(), l.timeout)
		operation := porcupine.Operation{ClientId: number, Input: sent, Call: int64(time.Since(l.began))}
		received := sent.send(ctx, client)
		operation.Output, operation.Return = received, int64(time.Since(l.began))
		cancel()

		if received.err == nil {
			versions[sent.key] = received.before.version
			l.succeeded[number].Add(1)
		}
		l.mu.Lock()
		l.history = append(l.history, operation)
		l.mu.Unlock()
	}
}

func (r request) send(ctx context.Context, client clientv3.KV) response {
	var before *mvccpb.KeyValue
	var err error
	switch {
	case r.value == "":
		var read *clientv3.GetResponse
		read, err = client.Get(ctx, r.key)
		before = first((*pb.RangeResponse)(read))
	case r.ifVersion < 0:
		var put *clientv3.PutResponse
		put, err = client.Put(ctx, r.key, r.value, clientv3.WithPrevKV())
		before = (*pb.PutResponse)(put).GetPrevKv()
	default:
		var txn *clientv3.TxnResponse
		get := clientv3.OpGet(r.key)
		txn, err = client.Txn(ctx).If(clientv3.Compare(clientv3.Version(r.key), "=", r.ifVersion)).
			Then(get, clientv3.OpPut(r.key, r.value)).Else(get).Commit()
		if err == nil {
			before = first(txn.Responses[0].GetResponseRange())
		}
	}
	return response{register{string(before.GetValue()), before.GetVersion()}, err}
}

func first(read *pb.RangeResponse) *mvccpb.KeyValue {
	if len(read.GetKvs()) == 0 {
		return nil
	}
	return read.Kvs[0]
}

// awaitProgress waits until each client is served.
func (l *load) awaitProgress() {
	l.t.Helper()
	for number := range l.succeeded {
		target := l.succeeded[number].Load() + progressRequests
		harness.Until(l.t, fmt.Sprint("client ", number, " is served"), func() bool { return l.succeeded[number].Load() >= target })
	}
}

// failures returns the errors of each client so far.
func (l *load) failures() [][]error {
	l.mu.Lock()
	defer l.mu.Unlock()

	failures := make([][]error, len(l.succeeded))
	for _, operation := range l.history {
		if err := operation.Output.(response).err; err != nil {
			failures[operation.ClientId] = append(failures[operation.ClientId], err)
		}
	}
	return failures
}

// finish stops the load, checks its history, and returns the errors of each client.
func (l *load) finish(observer *clientv3.Client) [][]error {
	l.t.Helper()
	l.stop()
	l.workers.Wait()
	applied := appliedValues(l.t, observer)

	byKey := map[string][]porcupine.Operation{}
	for _, operation := range l.history {
		sent := operation.Input.(request)
		if operation.Output.(response).err != nil {
			if !applied[sent.value] {
				continue
			}
			// A failed write can take effect after its error.
			operation.Return = math.MaxInt64
		}
		byKey[sent.key] = append(byKey[sent.key], operation)
	}

	for key, operations := range byKey {
		if outcome := porcupine.CheckOperationsTimeout(registerModel, operations, time.Minute); outcome != porcupine.Ok {
			l.t.Fatalf("the history of %s is not linearizable (%s): %+v", key, outcome, operations)
		}
	}

	failures := l.failures()
	for number, errs := range failures {
		l.t.Logf("client %d: %d requests succeeded, and %d failed", number, l.succeeded[number].Load(), len(errs))
	}
	return failures
}

// appliedValues returns the values of all puts in the store's history. It fails if one is repeated.
func appliedValues(t *testing.T, client *clientv3.Client) map[string]bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), lenientTimeout)
	defer cancel()
	end, err := client.Put(ctx, historyPrefix+"end", "end")
	harness.Check(t, err)

	applied := map[string]bool{}
	for batch := range client.Watch(ctx, historyPrefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
		for _, event := range batch.Events {
			if event.Kv.ModRevision == end.Header.Revision {
				return applied
			}
			if applied[string(event.Kv.Value)] {
				t.Fatalf("a write was applied twice: %v", event.Kv)
			}
			applied[string(event.Kv.Value)] = true
		}
	}
	t.Fatal("the watch has ended early")
	return nil
}
