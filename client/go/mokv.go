// Package mokv reduces the CPU cost of etcd's Go client on mökv, and adds counters and expiring
// keys.
//
// [Wrap] replaces a client's KV with one that batches small concurrent requests into the messages
// of a few gRPC streams, called pipelines, instead of making one gRPC call per request. etcd's
// client still handles connections, TLS, authentication, watches and leases. etcd does not support
// pipelines, so all requests to it remain unary calls.
//
// [Add], [PutWithTTL] and [GetAndRenew] are available only on mökv.
package mokv

import (
	"errors"
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// ErrAlreadyWrapped is returned by [Wrap] if the client's KV has already been replaced.
var ErrAlreadyWrapped = errors.New(
	"mokv: the client's KV is already wrapped; call mokv.Wrap once, right after clientv3.New")

// Wrap makes client send its small concurrent KV requests through pipelines. Call it before the
// client is used, and before applying any other wrapper to its KV, such as a namespace.
//
// Pipelined requests bypass the client's unary interceptors.
//
// Wrap does not contact the server, and needs no cleanup: closing the client stops the pipelines
// and their goroutines.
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
