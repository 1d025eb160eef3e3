// Package mokv makes etcd's Go client cheaper on mökv, and adds counters and expiring keys to it.
//
// [Wrap] replaces the KV of a client. Its small concurrent requests then share the messages of a
// few gRPC streams, called pipelines, instead of making one gRPC call each. Connections, TLS,
// logins, watches and leases stay with etcd's client. On etcd, which has no pipelines, all requests
// remain ordinary calls.
//
// [Add], [PutWithTTL] and [GetAndRenew] are operations that only mökv has.
package mokv

import (
	"errors"
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// ErrAlreadyWrapped is the error of [Wrap] for a client whose KV was replaced before.
var ErrAlreadyWrapped = errors.New(
	"mokv: the client's KV is already wrapped; call mokv.Wrap once, right after clientv3.New")

// Wrap makes client send its small concurrent KV requests through pipelines. Call it before the
// client is used, and before any other wrapper of its KV, such as a namespace.
//
// Wrap sends nothing, and there is nothing more to close: closing the client ends the pipelines and
// their goroutines.
func Wrap(client *clientv3.Client) error {
	if client.ActiveConnection() == nil {
		return errors.New("mokv: the client has no connection; create it with clientv3.New")
	}

	// The new KV cannot call the old one. If that was a namespace, dropping it would send deletes
	// to other tenants' keys.
	if !reflect.DeepEqual(client.KV, clientv3.NewKV(client)) {
		return ErrAlreadyWrapped
	}

	client.KV = clientv3.NewKVFromKVClient(newRouter(client), client)
	return nil
}
