package main

import (
	"context"
	"errors"
	"log"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	clientv3 "go.etcd.io/etcd/client/v3"

	"mokv"
)

const (
	natsTimeout  = 20 * time.Second
	pollInterval = 100 * time.Millisecond
)

// A store is a cluster, behind its usual Go client.
type store interface {
	put(key, value string) error
	get(key string) ([]byte, error)
}

func connect(client string, members []string) store {
	switch client {
	case "etcd", "mokv":
		etcd := must(clientv3.New(clientv3.Config{Endpoints: members}))
		if client == "mokv" {
			check(mokv.Wrap(etcd))
		}
		return etcdStore{etcd}
	case "nats":
		return connectToNATS(members)
	}
	log.Fatalf("unknown client %q", client)
	return nil
}

// An etcdStore has all members as endpoints, as the manual advises.
type etcdStore struct {
	client *clientv3.Client
}

func (s etcdStore) put(key, value string) error {
	_, err := s.client.Put(ctx, key, value)
	return err
}

func (s etcdStore) get(key string) ([]byte, error) {
	found, err := s.client.Get(ctx, key)
	if err != nil || len(found.Kvs) == 0 {
		return nil, err
	}
	return found.Kvs[0].Value, nil
}

// A natsStore is a bucket with three replicas.
type natsStore struct {
	bucket jetstream.KeyValue
}

// connectToNATS connects to the bucket's leader, which is the best case. Each server is named after
// its address.
func connectToNATS(members []string) natsStore {
	status := must(openBucket(members[0]).bucket.Status(ctx)).(*jetstream.KeyValueBucketStatus)
	return openBucket(members[slices.Index(members, status.StreamInfo().Cluster.Leader)])
}

// openBucket retries while the servers start, and elect a leader.
func openBucket(member string) natsStore {
	connection := must(nats.Connect(member, nats.RetryOnFailedConnect(true)))
	streams := must(jetstream.New(connection, jetstream.WithDefaultTimeout(natsTimeout)))
	for ; ; time.Sleep(pollInterval) {
		attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
		bucket, err := streams.CreateKeyValue(attempt, jetstream.KeyValueConfig{Bucket: "bench", Replicas: 3})
		cancel()
		if err == nil {
			return natsStore{bucket}
		}
	}
}

func (s natsStore) put(key, value string) error {
	_, err := s.bucket.PutString(ctx, key, value)
	return err
}

func (s natsStore) get(key string) ([]byte, error) {
	found, err := s.bucket.Get(ctx, key)
	// Any replica may answer, even one that does not have the key yet.
	for errors.Is(err, jetstream.ErrKeyNotFound) {
		found, err = s.bucket.Get(ctx, key)
	}
	if err != nil {
		return nil, err
	}
	return found.Value(), nil
}
