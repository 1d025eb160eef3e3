package mokv

// mökv's operations must pass through the application's wrappers of the KV, or they would escape a
// namespace. But those wrappers know only etcd's operations. So an operation travels down as a
// placeholder, and the router below the wrappers replaces it:
//
//	Add ──> If(false).Then(Put("n")) ──> namespace ──> If(false).Then(Put("app/n")) ──> router
//	 └─────────────────────────── the context ──────────────────────────────────────────> add to "app/n"
//
// Without a router, the server gets the placeholder, whose false condition makes it a no-op.

import (
	"context"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A replacement accompanies a placeholder in its context.
type replacement struct {
	// standIn is the operation of the placeholder, before any wrapper has changed it.
	standIn clientv3.Op
	// build returns the real transaction, given the stand-in as rewritten by the wrappers.
	build  func(standIn *pb.RequestOp) *pb.TxnRequest
	isUsed atomic.Bool
}

type replacementKey struct{}

// commitExtended runs the transaction that build returns, by way of a placeholder with standIn,
// which is a put or a get of one key. The response has at least one result.
func commitExtended(
	ctx context.Context, kv clientv3.KV, standIn clientv3.Op, build func(*pb.RequestOp) *pb.TxnRequest,
) (*clientv3.TxnResponse, error) {
	// In a transaction, a namespace would turn an empty key into its prefix.
	if len(standIn.KeyBytes()) == 0 {
		return nil, rpctypes.ErrEmptyKey
	}

	r := &replacement{standIn: standIn, build: build}
	never := clientv3.Compare(clientv3.Version(string(standIn.KeyBytes())), "<", 0)
	response, err := kv.Txn(context.WithValue(ctx, replacementKey{}, r)).If(never).Then(standIn).Commit()

	switch {
	case err != nil:
		return nil, err
	case !r.isUsed.Load():
		return nil, ErrNotWrapped
	case len(response.Responses) == 0:
		return nil, errMalformed
	default:
		return response, nil
	}
}

// replacePlaceholder returns the transaction that request stands for, or nil if it is not a
// placeholder. A wrapper may use the same context for transactions of its own, or add conditions
// that a replacement would drop, so the shape must be exact.
func replacePlaceholder(ctx context.Context, request *pb.TxnRequest) *pb.TxnRequest {
	r, ok := ctx.Value(replacementKey{}).(*replacement)
	if !ok || len(request.Compare) != 1 || len(request.Success) != 1 || len(request.Failure) != 0 {
		return nil
	}

	compare, standIn := request.Compare[0], request.Success[0]
	isNever := compare.Target == pb.Compare_VERSION && compare.Result == pb.Compare_LESS && compare.GetVersion() == 0
	isStandIn := (r.standIn.IsPut() && standIn.GetRequestPut() != nil) || (r.standIn.IsGet() && standIn.GetRequestRange() != nil)
	if !isNever || !isStandIn {
		return nil
	}

	r.isUsed.Store(true)
	return r.build(standIn)
}
