package interop

import (
	"context"
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"

	"mokv"
	"mokv/interop/harness"
)

// tryOperations runs each of mökv's operations on key, and returns their errors.
func tryOperations(ctx context.Context, kv clientv3.KV, key string) map[string]error {
	errs := map[string]error{}
	_, errs["Add"] = mokv.Add(ctx, kv, key, 1, mokv.WithMax(9))
	_, errs["PutWithTTL"] = mokv.PutWithTTL(ctx, kv, key, "7", time.Hour)
	_, errs["GetAndRenew"] = mokv.GetAndRenew(ctx, kv, key)
	return errs
}

func expectRevision(t *testing.T, kv clientv3.KV, revision int64) {
	t.Helper()
	read, err := kv.Get(t.Context(), "any")
	harness.Check(t, err)
	if read.Header.Revision != revision {
		t.Errorf("the store has changed from revision %d to %d", revision, read.Header.Revision)
	}
}

// onBothRoutes runs body on a new member with unary calls, and on another with pipelines.
func onBothRoutes(t *testing.T, body func(*testing.T, *clientv3.Client)) {
	t.Parallel()
	t.Run("unary", func(t *testing.T) {
		client := harness.Connect(t, harness.Config(harness.StartCluster(t, 1)))
		harness.Check(t, mokv.Wrap(client))
		body(t, client)
	})
	t.Run("pipelined", func(t *testing.T) {
		client := harness.ConnectWrapped(t, harness.Config(harness.StartCluster(t, 1)))
		client.AwaitPipeline(t.Context(), t)
		body(t, client.Client)
	})
}

// grantedTTL returns the seconds of the lease of key, or 0 if it has none.
func grantedTTL(t *testing.T, client *clientv3.Client, key string) int64 {
	t.Helper()
	read, err := client.Get(t.Context(), key)
	harness.Check(t, err)
	lease, err := client.TimeToLive(t.Context(), clientv3.LeaseID(read.Kvs[0].Lease))
	harness.Check(t, err)
	return lease.GrantedTTL
}

func TestAdd(t *testing.T) {
	onBothRoutes(t, func(t *testing.T, client *clientv3.Client) {
		for key, value := range map[string]string{"text": "seven", "spaced": " 5\n"} {
			_, err := client.Put(t.Context(), key, value)
			harness.Check(t, err)
		}

		type options = []mokv.AddOption
		for i, step := range []struct {
			key     string
			amount  int64
			options options
			added   bool
			value   int64
			err     error
		}{
			{"n", -1, options{mokv.WithMin(0)}, false, 0, nil},
			{"n", 7, options{mokv.WithTTL(time.Hour - 1)}, true, 7, nil},
			{"n", 3, options{mokv.WithMax(10), mokv.WithTTL(time.Minute)}, true, 10, nil},
			{"n", 1, options{mokv.WithMin(0), mokv.WithMax(10)}, false, 10, nil},
			{"n", -10, options{mokv.WithMin(0), mokv.WithMax(10)}, true, 0, nil},
			{"n", math.MinInt64, options{mokv.WithMax(0)}, true, math.MinInt64, nil},
			{"n", -1, options{mokv.WithMin(math.MinInt64)}, false, math.MinInt64, nil},
			{"n", -1, nil, false, 0, mokv.ErrOverflow},
			{"n", 1, options{mokv.WithMin(2), mokv.WithMax(1)}, false, 0, mokv.ErrInvalidBounds},
			{"spaced", 1, options{mokv.WithMax(5)}, false, 5, nil},
			{"text", 1, nil, false, 0, mokv.ErrNotANumber},
			{"text", 1, options{mokv.WithMax(5)}, false, 0, mokv.ErrNotANumber},
			{"", 1, nil, false, 0, rpctypes.ErrEmptyKey},
		} {
			sum, err := mokv.Add(t.Context(), client, step.key, step.amount, step.options...)
			if !errors.Is(err, step.err) || (err == nil && (sum.Added != step.added || sum.Value != step.value)) {
				t.Fatalf("step %d: %+v, %v", i, sum, err)
			}
		}

		if ttl := grantedTTL(t, client, "n"); ttl != 3600 {
			t.Errorf("the counter has a TTL of %d s", ttl)
		}
	})
}

func TestConcurrentAddsStopAtTheirBound(t *testing.T) {
	t.Parallel()
	client := harness.ConnectWrapped(t, harness.Config(harness.StartCluster(t, 1)))
	client.AwaitPipeline(t.Context(), t)

	var total atomic.Int64
	var group sync.WaitGroup
	for range 200 {
		group.Go(func() {
			if sum, err := mokv.Add(t.Context(), client, "n", 1, mokv.WithMax(100)); err != nil {
				t.Error(err)
			} else if sum.Added {
				total.Add(sum.Value)
			}
		})
	}
	group.Wait()
	if total.Load() != 100*101/2 {
		t.Errorf("the sums add up to %d", total.Load())
	}
}

func TestPutWithTTLAndGetAndRenew(t *testing.T) {
	onBothRoutes(t, func(t *testing.T, client *clientv3.Client) {
		ctx := t.Context()
		expectRenewal := func(key, value string, ttl time.Duration) {
			t.Helper()
			renewed, err := mokv.GetAndRenew(ctx, client, key)
			if err != nil || string(renewed.Kv.GetValue()) != value || (renewed.Kv == nil) != (value == "") || renewed.TTL != ttl {
				t.Fatalf("got %+v, %v", renewed, err)
			}
		}

		expectRenewal("k", "", 0)
		_, err := client.Put(ctx, "k", "lasting")
		harness.Check(t, err)
		expectRenewal("k", "lasting", 0)

		put, err := mokv.PutWithTTL(ctx, client, "k", "expiring", time.Hour, clientv3.WithPrevKV())
		if err != nil || string(put.PrevKv.GetValue()) != "lasting" {
			t.Fatalf("got %v, %v", put, err)
		}
		expectRenewal("k", "expiring", time.Hour)

		for _, ttl := range []time.Duration{0, -time.Second} {
			if _, err := mokv.PutWithTTL(ctx, client, "k", "invalid", ttl); err == nil {
				t.Errorf("a TTL of %v was accepted", ttl)
			}
		}
		expectRevision(t, client, put.Header.Revision)

		_, err = mokv.PutWithTTL(ctx, client, "k", "brief", time.Millisecond)
		harness.Check(t, err)
		harness.Until(t, "the key has expired", func() bool {
			read, err := client.Get(ctx, "k")
			return err == nil && read.Count == 0
		})
	})
}

func TestOperationsStayInTheirNamespace(t *testing.T) {
	onBothRoutes(t, func(t *testing.T, client *clientv3.Client) {
		whole := client.KV
		client.KV = namespace.NewKV(ordering.NewKV(namespace.NewKV(whole, "tenant/"), nil), "app/")

		for name, err := range tryOperations(t.Context(), client, "n") {
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
		if sum, err := mokv.Add(t.Context(), client, "n", 1, mokv.WithMax(7)); err != nil || sum.Added || sum.Value != 7 {
			t.Errorf("got %+v, %v", sum, err)
		}
		if renewed, err := mokv.GetAndRenew(t.Context(), client, "n"); err != nil || string(renewed.Kv.Key) != "n" || renewed.TTL != time.Hour {
			t.Errorf("got %+v, %v", renewed, err)
		}

		all, err := whole.Get(t.Context(), "", clientv3.WithPrefix())
		if err != nil || len(all.Kvs) != 1 || string(all.Kvs[0].Key) != "tenant/app/n" {
			t.Errorf("the store has %v, %v", all, err)
		}
	})
}

func TestOperationsDoNothingIfTheKVDoesNotPassThemOn(t *testing.T) {
	t.Parallel()
	config := harness.Config(harness.StartCluster(t, 1))
	plain := harness.Connect(t, config)
	cache, closeCache, err := leasing.NewKV(harness.ConnectWrapped(t, config).Client, "leases/")
	harness.Check(t, err)
	defer closeCache()
	before, err := plain.Put(t.Context(), "n", "1")
	harness.Check(t, err)

	for _, kv := range []clientv3.KV{plain, cache} {
		for name, err := range tryOperations(t.Context(), kv, "n") {
			if !errors.Is(err, mokv.ErrNotWrapped) {
				t.Errorf("%s with %T: %v", name, kv, err)
			}
		}
	}
	expectRevision(t, plain, before.Header.Revision)
}
