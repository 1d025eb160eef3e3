package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const (
	ledgerFile       = "ledger.json"
	writersPerMember = 2
	// The acknowledged writes between two faults.
	stepWrites = 100
)

var errLost = errors.New("acknowledged writes are lost")

// ledger has the revision of each acknowledged put. No key is written twice.
type ledger struct {
	lock      sync.Mutex
	Sent      int
	Revisions map[string]int64
}

// value returns the value of a key. The sizes lie below, within and above those of the store's pool.
func value(key []byte) []byte {
	hash := crc32.ChecksumIEEE(key)
	limit := uint32(1200)
	if hash>>26 == 0 {
		limit = 48 << 10
	}
	return bytes.Repeat(key, 1+int(hash%limit)/len(key))
}

func (l *ledger) read() {
	text, err := os.ReadFile(ledgerFile)
	must(err)
	must(json.Unmarshal(text, l))
}

func (l *ledger) save() {
	text, err := json.Marshal(l)
	must(err)
	must(os.WriteFile(ledgerFile, text, 0o644))
}

func (l *ledger) count() int {
	l.lock.Lock()
	defer l.lock.Unlock()
	return len(l.Revisions)
}

// underLoad writes through each member, and runs the steps once writes are acknowledged.
func (l *ledger) underLoad(all cluster, steps ...func()) {
	var writers sync.WaitGroup
	var isOver atomic.Bool
	for number := range writersPerMember * len(all) {
		writers.Go(func() {
			for !isOver.Load() {
				if l.put(all[number%len(all)]) != nil {
					time.Sleep(retryPause)
				}
			}
		})
	}
	l.awaitMore()
	for _, step := range steps {
		step()
	}
	isOver.Store(true)
	writers.Wait()
}

func (l *ledger) put(through *member) error {
	l.lock.Lock()
	l.Sent++
	key := fmt.Appendf(nil, "put/%08d", l.Sent)
	l.lock.Unlock()
	var response struct{ Header header }
	err := through.call("kv/put", fields{"key": key, "value": value(key)}, &response)
	if err == nil {
		l.lock.Lock()
		l.Revisions[string(key)] = response.Header.Revision
		l.lock.Unlock()
	}
	return err
}

func (l *ledger) awaitMore() {
	wanted := l.count() + stepWrites
	until("more writes are acknowledged", func() error {
		if missing := wanted - l.count(); missing > 0 {
			return fmt.Errorf("%d are missing", missing)
		}
		return nil
	})
}

// verify checks that each member has each acknowledged put, with its value and its revision.
func (l *ledger) verify(all cluster) error {
	for _, it := range all {
		found := 0
		for from, hasMore := []byte("put/"), true; hasMore; {
			var page struct {
				More bool
				Kvs  []struct {
					Key, Value []byte
					Revision   int64 `json:"mod_revision,string"`
				}
			}
			it.ask("kv/range", fields{"key": from, "range_end": []byte("put0"), "limit": 500}, &page)
			for _, kv := range page.Kvs {
				if !bytes.Equal(kv.Value, value(kv.Key)) {
					return fmt.Errorf("%v has a wrong value for %s", it, kv.Key)
				}
				if revision, isAcknowledged := l.Revisions[string(kv.Key)]; isAcknowledged && revision == kv.Revision {
					found++
				}
				from = append(kv.Key, 0)
			}
			hasMore = page.More
		}
		if found != l.count() {
			return fmt.Errorf("%w: %v has %d of %d", errLost, it, found, l.count())
		}
	}
	return nil
}
