package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sync/errgroup"
)

const (
	proxiedKey  = "go"
	proxiedTTL  = 30 // seconds
	callTimeout = 5 * time.Second
	roundPause  = 20 * time.Millisecond
)

// proxied makes the rounds of tests/long/proxies/mod.rs.
type proxied struct {
	client *clientv3.Client
	lock   *concurrency.Mutex
	watch  clientv3.WatchChan
	// The revision of each value that the watch has reported, and the last one.
	seen    map[string]int64
	reached int64
}

// runBehindProxy prints a line for each round, until a write, an event or the lock is lost.
func runBehindProxy(endpoint, ca string) (err error) {
	ctx, config := context.Background(), clientv3.Config{Endpoints: []string{endpoint}}
	if ca != "" {
		if config.TLS, err = (transport.TLSInfo{TrustedCAFile: ca}).ClientConfig(); err != nil {
			return err
		}
	}
	p := proxied{seen: map[string]int64{}}
	if p.client, err = clientv3.New(config); err != nil {
		return err
	}
	session, err := concurrency.NewSession(p.client, concurrency.WithTTL(proxiedTTL))
	if err != nil {
		return err
	}
	p.lock = concurrency.NewMutex(session, "go-lock")
	if err = p.lock.Lock(ctx); err != nil {
		return err
	}
	p.watch = p.client.Watch(ctx, proxiedKey, clientv3.WithRev(p.lock.Header().Revision))
	for round := 0; err == nil; round++ {
		select {
		case <-session.Done():
			return errors.New("the session ended")
		case <-time.After(roundPause):
			err = p.round(ctx, round)
		}
	}
	return err
}

func (p *proxied) round(ctx context.Context, round int) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var group errgroup.Group
	var responses [writers]*clientv3.TxnResponse
	for i := range responses {
		group.Go(func() (err error) {
			put := clientv3.OpPut(proxiedKey, fmt.Sprint(round, i))
			responses[i], err = p.client.Txn(ctx).If(p.lock.IsOwner()).Then(put).Commit()
			return err
		})
	}
	failure := group.Wait()
	read, err := p.client.Get(ctx, proxiedKey)
	for i, response := range responses {
		if response == nil {
			continue
		}
		if !response.Succeeded {
			return errors.New("the lock is lost")
		}
		revision := response.Header.Revision
		if err := p.watchUntil(revision); err != nil {
			return err
		}
		if p.seen[fmt.Sprint(round, i)] != revision || err == nil && read.Kvs[0].ModRevision < revision {
			return fmt.Errorf("the write of revision %d is lost", revision)
		}
	}
	if failure = errors.Join(failure, err); failure != nil {
		fmt.Printf("round failed: %q\n", failure)
	} else {
		fmt.Println("round ok")
	}
	return nil
}

func (p *proxied) watchUntil(revision int64) error {
	for p.reached < revision {
		response, isOpen := <-p.watch
		if !isOpen || response.Err() != nil {
			return errors.Join(errors.New("the watch ended"), response.Err())
		}
		for _, event := range response.Events {
			p.reached = event.Kv.ModRevision
			_, isRepeated := p.seen[string(event.Kv.Value)]
			p.seen[string(event.Kv.Value)] = p.reached
			if isRepeated || event.Kv.Version != int64(len(p.seen)) {
				return fmt.Errorf("an event is lost or repeated: %v", event)
			}
		}
	}
	return nil
}
