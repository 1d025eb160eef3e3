// Restarts uses etcd's client with its default settings while each of three members gets SIGTERM and
// starts again. No call may fail, a watch must see every write once, and a session must keep its lock.
//
// With full-disk, the disk of the member that has the watch and the session fills up instead. That needs the right to mount.
//
// With behind, it is only the client of a cluster that another test disturbs. An empty CA_FILE means plaintext.
//
// usage: restarts MOKV_BINARY [full-disk] | behind ENDPOINT CA_FILE
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/tests/v3/mokv/cluster"
	"golang.org/x/sync/errgroup"
)

const (
	prefix     = "counters/"
	writers    = 4
	sessionTTL = 5 // seconds
	minRounds  = 2
	// The writes that a member misses.
	stepWrites = 24
	timeout    = 3 * time.Minute
)

type test struct {
	members  cluster.Cluster
	client   *clientv3.Client
	// The volume of the first member, if that is to fill up.
	volume   string
	padding  atomic.Int64
	restarts int
	stopping atomic.Bool
	writes   atomic.Int64
	events   atomic.Int64
}

func main() {
	if len(os.Args) == 4 && os.Args[1] == "behind" {
		log.Fatal(runBehindProxy(os.Args[2], os.Args[3]))
	}
	fillsDisk := len(os.Args) == 3 && os.Args[2] == "full-disk"
	if len(os.Args) != 2 && !fillsDisk {
		log.Fatal("usage: restarts MOKV_BINARY [full-disk] | behind ENDPOINT CA_FILE")
	}
	directory, err := os.MkdirTemp("", "mokv-restarts-")
	if err != nil {
		log.Fatal(err)
	}
	t := test{members: cluster.New(os.Args[1], directory)}
	if fillsDisk {
		t.volume = filepath.Join(directory, "member-0")
		err = t.runOnVolume()
	} else {
		err = t.run(t.restart)
	}
	t.members.Kill()
	logs := t.members.Logs()
	if err = errors.Join(err, os.RemoveAll(directory)); err != nil {
		log.Fatalf("%safter %d restarts: %v", logs, t.restarts, err)
	}
	fmt.Printf("%d restarts, %d writes and %d events; no call failed, and the session kept its lock\n",
		t.restarts, t.writes.Load(), t.events.Load())
}

func (t *test) run(disturb func(context.Context) error) (err error) {
	if err = t.members.Start(); err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	// The first failure ends everything, and is the cause of the context.
	ctx, fail := context.WithCancelCause(limited)
	defer fail(nil)
	// The watch and the session begin on the first member.
	if t.client, err = clientv3.New(clientv3.Config{Context: ctx, Endpoints: []string{t.members[0].Endpoint}}); err != nil {
		return err
	}
	session, err := concurrency.NewSession(t.client, concurrency.WithTTL(sessionTTL))
	if err != nil {
		return err
	}
	lock := concurrency.NewMutex(session, "lock")
	if err = lock.Lock(ctx); err != nil {
		return err
	}
	go func() { fail(t.watch(ctx, lock.Header().Revision+1)) }()
	go func() {
		<-session.Done()
		fail(errors.New("the session ended"))
	}()

	group, running := errgroup.WithContext(ctx)
	for i := range writers {
		group.Go(func() error { return t.write(running, fmt.Sprint(prefix, i), lock.IsOwner()) })
	}
	group.Go(func() error {
		defer t.stopping.Store(true)
		if err := waitFor(running, &t.events, 1); err != nil {
			return err
		}
		var endpoints []string
		for _, member := range t.members {
			endpoints = append(endpoints, member.Endpoint)
		}
		t.client.SetEndpoints(endpoints...)
		if err := t.waitUntilUsed(running); err != nil {
			return err
		}
		return disturb(running)
	})
	if err = group.Wait(); err == nil {
		err = waitFor(ctx, &t.events, t.writes.Load())
	}
	return errors.Join(context.Cause(ctx), err)
}

// restart goes on for longer than the session would live without renewals.
func (t *test) restart(ctx context.Context) error {
	end := time.Now().Add(2 * sessionTTL * time.Second)
	for ; t.restarts < minRounds*cluster.Size || time.Now().Before(end); t.restarts++ {
		member := t.members[t.restarts%cluster.Size]
		if err := member.Stop(syscall.SIGTERM); err != nil {
			return fmt.Errorf("stopping %s: %w", member.Endpoint, err)
		}
		if err := waitFor(ctx, &t.writes, t.writes.Load()+stepWrites); err != nil {
			return err
		}
		if err := t.members.Start(); err != nil {
			return err
		}
		if err := t.waitUntilUsed(ctx); err != nil {
			return err
		}
	}
	return nil
}

// waitUntilUsed waits until the client has reconnected to all members, so that the next stop meets calls.
func (t *test) waitUntilUsed(ctx context.Context) error {
	for used := map[uint64]bool{}; len(used) < cluster.Size; {
		response, err := t.client.Get(ctx, prefix)
		if err != nil {
			return fmt.Errorf("get: %w", err)
		}
		used[response.Header.MemberId] = true
	}
	return nil
}

// write counts in a key, so that its value equals its version unless a write is lost or repeated.
func (t *test) write(ctx context.Context, key string, holdsLock clientv3.Cmp) error {
	for count := 2; !t.stopping.Load(); count += 2 {
		put, err := t.client.Put(ctx, key, strconv.Itoa(count-1)+strings.Repeat(" ", int(t.padding.Load())))
		if err != nil {
			return fmt.Errorf("put: %w", err)
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", put.Header.Revision)
		txn, err := t.client.Txn(ctx).If(unchanged, holdsLock).Then(clientv3.OpPut(key, strconv.Itoa(count))).Commit()
		if err != nil {
			return fmt.Errorf("transaction: %w", err)
		}
		if !txn.Succeeded {
			return fmt.Errorf("the lock is lost, or %s changed after revision %d", key, put.Header.Revision)
		}
		get, err := t.client.Get(ctx, key)
		if err != nil {
			return fmt.Errorf("get: %w", err)
		}
		if len(get.Kvs) != 1 || get.Kvs[0].Version != int64(count) {
			return fmt.Errorf("read %v after write %d", get.Kvs, count)
		}
		t.writes.Add(2)
	}
	return nil
}

// watch expects one event for each revision. It requires a leader, as the watches of Kubernetes do.
func (t *test) watch(ctx context.Context, first int64) error {
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(first), clientv3.WithPrevKV()}
	for response := range t.client.Watch(clientv3.WithRequireLeader(ctx), prefix, options...) {
		if err := response.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
		}
		for _, event := range response.Events {
			kv, next := event.Kv, first+t.events.Load()
			if kv.ModRevision != next || strings.TrimSpace(string(kv.Value)) != fmt.Sprint(kv.Version) ||
				event.PrevKv.GetVersion() != kv.Version-1 {
				return fmt.Errorf("wrong event for revision %d: %v", next, event)
			}
			t.events.Add(1)
		}
	}
	return errors.New("the watch ended")
}

func waitFor(ctx context.Context, counter *atomic.Int64, least int64) error {
	for counter.Load() < least {
		select {
		case <-ctx.Done():
			return fmt.Errorf("counted %d of %d: %w", counter.Load(), least, ctx.Err())
		case <-time.After(5 * time.Millisecond):
		}
	}
	return nil
}
