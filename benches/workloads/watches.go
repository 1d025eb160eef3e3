package main

import (
	"context"
	"log"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	watchers     = 10_000
	watchStreams = 12
)

// watches counts the responses of some streams. The client's Watch would await each creation, and spend
// more CPU time on an event than the servers do.
type watches struct {
	streams []pb.Watch_WatchClient
	created atomic.Int64
	events  atomic.Int64
}

func openWatches(ctx context.Context, clients []*clientv3.Client) *watches {
	w := &watches{}
	for _, client := range clients {
		stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))
		w.streams = append(w.streams, stream)
		go func() {
			for {
				response := must(stream.Recv())
				if response.Canceled {
					log.Panicf("a watch has ended: %v", response)
				}
				if response.Created {
					w.created.Add(1)
				}
				w.events.Add(int64(len(response.Events)))
			}
		}()
	}
	return w
}

func (c *cluster) openWatches(ctx context.Context) *watches {
	return openWatches(ctx, connections(c.urls, watchStreams, watchStreams))
}

// create spreads watches over the streams, and waits until all are created.
func (w *watches) create(count int, request func(i int) *pb.WatchCreateRequest) *watches {
	for i := range count {
		create := &pb.WatchRequest_CreateRequest{CreateRequest: request(i)}
		check(w.streams[i%len(w.streams)].Send(&pb.WatchRequest{RequestUnion: create}))
	}
	await(&w.created, count)
	return w
}

func ofKey(i int) *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte(name(i))}
}

func ofPrefix(i int) *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte(name(i)), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(name(i)))}
}

// ofPrefixFrom returns requests for the events from a revision on.
func ofPrefixFrom(revision int64) func(i int) *pb.WatchCreateRequest {
	return func(i int) *pb.WatchCreateRequest {
		request := ofPrefix(i)
		request.StartRevision = revision
		return request
	}
}

func watchOneKey(c *cluster) job {
	const count = 1_000
	w := c.openWatches(ctx).create(count, func(int) *pb.WatchCreateRequest { return ofKey(0) })
	return calls(100, 1, count, func(i int) {
		must(c.all.Put(ctx, name(0), smallValue))
		await(&w.events, (i+1)*count)
	})
}

func watchKeys(c *cluster) job {
	w := c.openWatches(ctx).create(watchers, ofKey)
	return func() int {
		puts := parallel(5_000, inFlight, func(i int) { must(c.all.Put(ctx, name(scatter(i, watchers)), smallValue)) })
		return await(&w.events, puts)
	}
}

func watchPrefixes(c *cluster) job {
	w := c.openWatches(ctx).create(watchers, ofPrefix)
	return func() int {
		c.fill(2*watchers, watchers, smallValue)
		return await(&w.events, 2*watchers)
	}
}

func watchDelete(c *cluster) job {
	// Without a revision, a watch at a follower that is behind would also get the last of these puts.
	start := c.fill(watchers, watchers, smallValue) + 1
	w := c.openWatches(ctx).create(watchers, ofPrefixFrom(start))
	return func() int {
		must(c.all.Delete(ctx, "k/", clientv3.WithPrefix()))
		return await(&w.events, watchers)
	}
}

// resumeWatches creates watchers that have each missed two events, among those of all others.
func resumeWatches(c *cluster) job {
	start := c.revision() + 1
	c.fill(2*watchers, watchers, smallValue)
	w := c.openWatches(ctx)
	return func() int {
		w.create(watchers, ofPrefixFrom(start))
		await(&w.events, 2*watchers)
		return watchers
	}
}
