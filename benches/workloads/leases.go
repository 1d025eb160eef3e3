package main

import (
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	leases       = 3_000
	leaseSeconds = 3_600
	fleetClients = 300
	// warmUpSeconds lets each client renew twice before a row with a fixed rate is measured.
	warmUpSeconds = 6
	// renewalSeconds is the length of those rows.
	renewalSeconds = 12
)

// grant creates the leases from 1 to `leases`.
func (c *cluster) grant() {
	stub := pb.NewLeaseClient(c.leader.ActiveConnection())
	parallel(leases, 256, func(i int) {
		must(stub.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(i + 1), TTL: leaseSeconds}))
	})
}

func leaseID(i int) clientv3.LeaseID {
	return clientv3.LeaseID(1 + scatter(i, leases))
}

// renewals has a stream for each client, and counts their answers. The client's KeepAlive would choose
// the times of the renewals itself.
type renewals struct {
	streams  []pb.Lease_LeaseKeepAliveClient
	answered atomic.Int64
}

// openRenewals grants the leases, and returns streams that have been answered before, like those of sessions.
func (c *cluster) openRenewals(clients []*clientv3.Client) *renewals {
	c.grant()
	r := &renewals{}
	for i, client := range clients {
		stream := must(pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx))
		r.streams = append(r.streams, stream)
		go func() {
			for {
				expect("seconds to live", must(stream.Recv()).TTL, leaseSeconds)
				r.answered.Add(1)
			}
		}()
		r.send(i)
	}
	await(&r.answered, len(clients))
	r.answered.Store(0)
	return r
}

// send makes renewal number i. The streams and the leases take turns.
func (r *renewals) send(i int) {
	check(r.streams[i%len(r.streams)].Send(&pb.LeaseKeepAliveRequest{ID: int64(leaseID(i))}))
}

func (c *cluster) fleet(members []string) *renewals {
	return c.openRenewals(connections(members, fleetClients, fleetClients))
}

func (c *cluster) behindProxy() *renewals {
	return c.openRenewals(connections(c.urls, fleetClients, 1))
}

// renewAtRate measures a fleet that has been renewing for a while, at the same rate.
func renewAtRate(r *renewals, perSecond int) job {
	renewFor := func(seconds int) int {
		r.answered.Store(0)
		count, began := seconds*perSecond, time.Now()
		for i := range count {
			time.Sleep(time.Until(began.Add(time.Duration(i) * time.Second / time.Duration(perSecond))))
			r.send(i)
		}
		return await(&r.answered, count)
	}
	renewFor(warmUpSeconds)
	return func() int { return renewFor(renewalSeconds) }
}

func renewInBursts(c *cluster) job {
	r := c.openRenewals([]*clientv3.Client{c.leader})
	return calls(20, 1, leases, func(burst int) {
		for i := range leases {
			r.send(i)
		}
		await(&r.answered, (burst+1)*leases)
	})
}

func renewOnce(c *cluster) job {
	c.grant()
	return calls(1_000, 1, 1, func(i int) { must(c.all.KeepAliveOnce(ctx, leaseID(i))) })
}

func timeToLive(c *cluster) job {
	c.grant()
	return calls(2_000, 1, 1, func(i int) {
		expect("granted seconds", must(c.leader.TimeToLive(ctx, leaseID(i))).GrantedTTL, leaseSeconds)
	})
}

// putLeased puts a key with a new lease.
func (c *cluster) putLeased(key string, seconds int64) clientv3.LeaseID {
	lease := must(c.all.Grant(ctx, seconds)).ID
	must(c.all.Put(ctx, key, smallValue, clientv3.WithLease(lease)))
	return lease
}

func grantPutRevoke(c *cluster) job {
	return calls(1_000, inFlight, 1, func(i int) { must(c.all.Revoke(ctx, c.putLeased(name(i), leaseSeconds))) })
}

func expiry(c *cluster) job {
	return func() int {
		count := parallel(1_000, inFlight, func(i int) { c.putLeased(name(i), 3) })
		for c.count("k/") > 0 {
			time.Sleep(250 * time.Millisecond)
		}
		return count
	}
}
