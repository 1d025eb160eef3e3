package main

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// inFlight is the number of concurrent calls in the rows that have many.
	inFlight = 64
	// txnOperations is etcd's default limit for a transaction.
	txnOperations = 128
)

// smallValue is the value of all rows that name no size.
var smallValue = strings.Repeat("v", 100)

// cluster has the addresses of three members, and two clients.
type cluster struct {
	// urls has the leader first.
	urls      []string
	secureURL string
	webURL    string
	keys      string

	// all has every member as an endpoint.
	all    *clientv3.Client
	leader *clientv3.Client
}

func config(endpoints ...string) clientv3.Config {
	return clientv3.Config{Endpoints: endpoints, DialTimeout: time.Minute, Logger: zap.NewNop()}
}

func connect(settings clientv3.Config) *clientv3.Client {
	return must(clientv3.New(settings))
}

// connections returns clients with an open connection each, to the members in turn. They come from
// so many addresses of the loopback network.
func connections(members []string, count, addresses int) []*clientv3.Client {
	clients := make([]*clientv3.Client, count)
	parallel(count, 16, func(i int) {
		host := i % addresses
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 1, byte(host/250), byte(1+host%250))}}
		dial := func(ctx context.Context, address string) (net.Conn, error) {
			return dialer.DialContext(ctx, "tcp", address)
		}

		settings := config(members[i%len(members)])
		settings.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial)}
		clients[i] = connect(settings)
		must(pb.NewMaintenanceClient(clients[i].ActiveConnection()).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true)))
	})
	return clients
}

// parallel makes calls from so many workers, and returns their count.
func parallel(count, workers int, call func(i int)) int {
	var next atomic.Int64
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			for i := int(next.Add(1)) - 1; i < count; i = int(next.Add(1)) - 1 {
				call(i)
			}
		})
	}
	group.Wait()
	return count
}

// calls returns the job of equal calls, each of which counts as so many operations.
func calls(count, workers, operations int, call func(i int)) job {
	return func() int { return operations * parallel(count, workers, call) }
}

// await waits until a counter has reached count, and returns that.
func await(counter *atomic.Int64, count int) int {
	for counter.Load() < int64(count) {
		time.Sleep(time.Millisecond)
	}
	expect("responses", counter.Load(), count)
	return count
}

// name returns a key that is no prefix of another one.
func name(number int) string {
	return fmt.Sprintf("k/%07d/", number)
}

// scatter maps the numbers below count to each other, out of order. Its factor is a prime.
func scatter(i, count int) int {
	return i * 7919 % count
}

// fill makes puts in transactions, which go round so many keys. It returns the revision after them.
func (c *cluster) fill(puts, keys int, value string) int64 {
	// A request may have 1.5 MiB.
	batch := min(txnOperations, 500_000/len(value))
	parallel((puts+batch-1)/batch, 8, func(number int) {
		var operations []clientv3.Op
		for i := number * batch; i < min(puts, (number+1)*batch); i++ {
			operations = append(operations, clientv3.OpPut(name(scatter(i, keys)), value))
		}
		must(c.all.Txn(ctx).Then(operations...).Commit())
	})
	return c.revision()
}

func (c *cluster) revision() int64 {
	return must(c.all.Get(ctx, "missing")).Header.Revision
}

func (c *cluster) count(prefix string) int {
	return int(must(c.all.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count)
}
