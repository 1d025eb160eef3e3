package main

import (
	"bytes"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	smallKeys = 20_000
	largeKeys = 2_000
)

var largeValue = strings.Repeat("v", 8<<10)

// list reads the keys of the row.
func (c *cluster) list(options ...clientv3.OpOption) []*mvccpb.KeyValue {
	return must(c.all.Get(ctx, "k/", append(options, clientv3.WithPrefix())...)).Kvs
}

func gets(c *cluster) job {
	c.fill(smallKeys, smallKeys, smallValue)
	return calls(10_000, inFlight, 1, func(i int) {
		expect("keys", len(must(c.all.Get(ctx, name(scatter(i, smallKeys)))).Kvs), 1)
	})
}

func lastKeys(c *cluster) job {
	c.fill(smallKeys, smallKeys, smallValue)
	return calls(100, 1, 1, func(int) {
		found := c.list(clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend), clientv3.WithLimit(10))
		expect("keys", len(found), 10)
	})
}

func sortedList(c *cluster) job {
	c.fill(smallKeys, smallKeys, smallValue)
	return calls(15, 1, smallKeys, func(int) {
		expect("keys", len(c.list(clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))), smallKeys)
	})
}

// pastPages lists the keys as they were before a fifth of them changed.
func pastPages(c *cluster) job {
	const pageKeys = 500
	revision := c.fill(smallKeys, smallKeys, smallValue)
	c.fill(smallKeys/5, smallKeys, smallValue)
	options := []clientv3.OpOption{clientv3.WithRange("k0"), clientv3.WithRev(revision), clientv3.WithLimit(pageKeys)}
	return calls(200, 1, 1, func(i int) {
		expect("keys", len(must(c.all.Get(ctx, name(i*pageKeys%smallKeys), options...)).Kvs), pageKeys)
	})
}

func largeTransactions(c *cluster) job {
	c.fill(smallKeys, smallKeys, smallValue)
	return calls(150, 4, txnOperations, func(number int) {
		var compares []clientv3.Cmp
		var puts []clientv3.Op
		for i := range txnOperations {
			key := name(scatter(number*txnOperations+i, smallKeys))
			compares = append(compares, clientv3.Compare(clientv3.Version(key), ">", 0))
			puts = append(puts, clientv3.OpPut(key, smallValue, clientv3.WithPrevKV()))
		}
		expect("results", len(must(c.all.Txn(ctx).If(compares...).Then(puts...).Commit()).Responses), txnOperations)
	})
}

func deleteAll(c *cluster) job {
	c.fill(smallKeys, smallKeys, smallValue)
	return calls(1, 1, smallKeys, func(int) {
		expect("deleted keys", must(c.all.Delete(ctx, "k/", clientv3.WithPrefix())).Deleted, smallKeys)

		// A compaction keeps the events of its own revision.
		revision := must(c.all.Put(ctx, "last", smallValue)).Header.Revision
		must(c.all.Compact(ctx, revision, clientv3.WithCompactPhysical()))

		// A store may go on freeing the keys at a pace that looks idle.
		time.Sleep(time.Second)
	})
}

// body returns the body of a successful response.
func body(response *http.Response, err error) []byte {
	check(err)
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		log.Panicf("%s: %s", response.Request.URL, response.Status)
	}
	return must(io.ReadAll(response.Body))
}

func jsonGets(c *cluster) job {
	c.fill(largeKeys, largeKeys, smallValue)
	return calls(largeKeys, 1, 1, func(i int) {
		request := must(json.Marshal(map[string][]byte{"key": []byte(name(i))}))
		var response struct{ Kvs []any }
		check(json.Unmarshal(body(http.Post(c.webURL+"/v3/kv/range", "application/json", bytes.NewReader(request))), &response))
		expect("keys", len(response.Kvs), 1)
	})
}

func listValues(c *cluster) job {
	c.fill(largeKeys, largeKeys, largeValue)
	return calls(15, 1, largeKeys, func(int) { expect("keys", len(c.list()), largeKeys) })
}

func snapshot(c *cluster) job {
	c.fill(largeKeys, largeKeys, largeValue)
	return calls(10, 1, largeKeys, func(int) {
		stream := must(c.leader.Snapshot(ctx))
		defer stream.Close()
		if size := must(io.Copy(io.Discard, stream)); size < int64(largeKeys*len(largeValue)) {
			log.Panicf("a snapshot has only %d bytes", size)
		}
	})
}
