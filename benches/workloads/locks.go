package main

import (
	"strconv"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/v3/concurrency"
)

// lockWithContenders passes a lock on among sessions that all wait for it. A holder queues again at once.
func lockWithContenders(c *cluster) job {
	const contenders = 100
	clients := connections(c.urls, 12, 12)
	held := make(chan struct{})
	for i := range contenders {
		session := must(concurrency.NewSession(clients[i%len(clients)], concurrency.WithTTL(leaseSeconds)))
		go func() {
			for mutex := concurrency.NewMutex(session, "lock"); ; {
				check(mutex.Lock(ctx))
				held <- struct{}{}
				check(mutex.Unlock(ctx))
			}
		}()
	}
	for c.count("lock/") < contenders {
		time.Sleep(50 * time.Millisecond)
	}
	return calls(300, 1, 1, func(int) { <-held })
}

// transfers moves units between accounts, in the client's software transactions. It counts their attempts.
func transfers(c *cluster) job {
	const accounts, balance = 100, 1_000
	c.fill(accounts, accounts, strconv.Itoa(balance))
	add := func(stm concurrency.STM, account, units int) {
		stm.Put(name(account), strconv.Itoa(must(strconv.Atoi(stm.Get(name(account))))+units))
	}

	// An attempt reads at the revision of its first read, which another member may not have reached.
	clients := connections(c.urls, 12, 12)
	return func() int {
		var attempts atomic.Int64
		parallel(1_000, 16, func(i int) {
			must(concurrency.NewSTM(clients[i%len(clients)], func(stm concurrency.STM) error {
				attempts.Add(1)
				add(stm, i%accounts, -1)
				add(stm, scatter(i+1, accounts), 1)
				return nil
			}))
		})

		sum := 0
		for _, kv := range c.list() {
			sum += must(strconv.Atoi(string(kv.Value)))
		}
		expect("units", sum, accounts*balance)
		return int(attempts.Load())
	}
}
