package mokv

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The errors of mökv's operations, beside those of a transaction. Test for them with [errors.Is].
// After each of them, nothing was changed.
var (
	// ErrUnsupported means that the server is etcd or an older mökv, or that the cluster's upgrade
	// is not finalized. The error's text says which.
	ErrUnsupported = errors.New("mokv: the server does not support this operation")
	// ErrNotWrapped means that the KV does not lead to a client on which [Wrap] was called, or that
	// a wrapper in between rewrites transactions, as etcd's leasing package does.
	ErrNotWrapped = errors.New("mokv: the KV did not pass the operation on; call mokv.Wrap on its client")
	// ErrNotANumber means that the value of the key is no signed 64-bit decimal integer.
	ErrNotANumber = errors.New("mokv: the value is not a number")
	// ErrOverflow means that the sum does not fit into 64 bits.
	ErrOverflow = errors.New("mokv: the sum overflows")
)

// An AddOption changes the meaning of an [Add].
type AddOption func(*addOptions)

// addOptions has nil for each option that was not given.
type addOptions struct {
	min, max *int64
	ttl      *time.Duration
}

// WithMin makes an add leave the key unchanged if the sum would be below minimum.
func WithMin(minimum int64) AddOption {
	return func(options *addOptions) { options.min = &minimum }
}

// WithMax makes an add leave the key unchanged if the sum would be above maximum.
func WithMax(maximum int64) AddOption {
	return func(options *addOptions) { options.max = &maximum }
}

// WithTTL makes the key expire after ttl, rounded up to whole seconds, if the add creates it. Later
// adds do not extend that time.
func WithTTL(ttl time.Duration) AddOption {
	return func(options *addOptions) { options.ttl = &ttl }
}

// AddResponse is the outcome of an [Add].
type AddResponse struct {
	Header *pb.ResponseHeader
	// Added is false if the sum would have been out of bounds.
	Added bool
	// Value is the sum, or the unchanged number if Added is false.
	Value int64
}

// Add atomically adds amount to the decimal number in key. A missing key counts as 0, and an
// existing one keeps its lease.
//
// kv is a client on which [Wrap] was called, or a wrapper of its KV. A namespace applies to key.
//
// An add that fails with UNAVAILABLE or with its context's error may have been applied. It is not
// repeated, because it would then count twice.
func Add(ctx context.Context, kv clientv3.KV, key string, amount int64, opts ...AddOption) (*AddResponse, error) {
	var options addOptions
	for _, opt := range opts {
		opt(&options)
	}

	response, err := commitExtended(ctx, kv, clientv3.OpPut(key, ""), func(standIn *pb.RequestOp) *pb.TxnRequest {
		return options.txn(standIn.GetRequestPut().Key, amount)
	})
	if err != nil {
		return nil, err
	}

	var value int64
	if response.Succeeded {
		value, err = decodeSum(response.Responses[0])
	} else if found := response.Responses[0].GetResponseRange().GetKvs(); len(found) > 0 {
		value, err = strconv.ParseInt(strings.TrimSpace(string(found[0].Value)), 10, 64)
	}
	if err != nil {
		return nil, err
	}
	return &AddResponse{Header: response.Header, Added: response.Succeeded, Value: value}, nil
}

// txn returns a transaction that adds if the sum is within the bounds, and otherwise reads the key.
func (o addOptions) txn(key []byte, amount int64) *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{addOperation(key, amount, o.ttl)}}

	// Comparisons are strict, so each is with the first number whose sum is out of bounds. If that
	// lies beyond the far end of the integers, every number passes.
	if o.min != nil {
		if limit, overflow := clampedSum(*o.min, amount, -1); overflow >= 0 {
			txn.Compare = append(txn.Compare, compareNumber(key, pb.Compare_GREATER, limit))
		}
	}
	if o.max != nil {
		if limit, overflow := clampedSum(*o.max, amount, 1); overflow <= 0 {
			txn.Compare = append(txn.Compare, compareNumber(key, pb.Compare_LESS, limit))
		}
	}

	if len(txn.Compare) > 0 {
		txn.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key}}}}
	}
	return txn
}

// clampedSum returns the int64 that is nearest to bound - amount + step. overflow is -1 if the exact
// result is lower, 1 if it is higher, and otherwise 0.
func clampedSum(bound, amount, step int64) (sum int64, overflow int) {
	exact := big.NewInt(bound)
	exact.Sub(exact, big.NewInt(amount)).Add(exact, big.NewInt(step))

	switch {
	case exact.IsInt64():
		return exact.Int64(), 0
	case exact.Sign() < 0:
		return math.MinInt64, -1
	default:
		return math.MaxInt64, 1
	}
}

// PutWithTTL puts a key that expires after ttl, rounded up to whole seconds, unless it is put again
// or renewed. The key gets a lease of its own, so opts must have neither WithLease nor
// WithIgnoreLease.
//
// kv is a client on which [Wrap] was called, or a wrapper of its KV. A namespace applies to key.
func PutWithTTL(
	ctx context.Context, kv clientv3.KV, key, value string, ttl time.Duration, opts ...clientv3.OpOption,
) (*clientv3.PutResponse, error) {
	response, err := commitExtended(ctx, kv, clientv3.OpPut(key, value, opts...), func(standIn *pb.RequestOp) *pb.TxnRequest {
		return &pb.TxnRequest{Success: []*pb.RequestOp{putOperation(standIn.GetRequestPut(), ttl)}}
	})
	if err != nil {
		return nil, err
	}
	return &clientv3.PutResponse{Header: response.Header, PrevKv: response.Responses[0].GetResponsePut().GetPrevKv()}, nil
}

// RenewResponse is the outcome of a [GetAndRenew].
type RenewResponse struct {
	Header *pb.ResponseHeader
	// Kv is nil if the key does not exist.
	Kv *mvccpb.KeyValue
	// TTL is the time that the key has left, or 0 if it does not exist or does not expire.
	TTL time.Duration
}

// GetAndRenew reads a key and restarts the TTL of its lease, in one commit. It needs permission to
// write all keys of that lease. Like a write, it is not repeated if its member fails, but the caller
// can safely do so.
//
// kv is a client on which [Wrap] was called, or a wrapper of its KV. A namespace applies to key.
func GetAndRenew(ctx context.Context, kv clientv3.KV, key string) (*RenewResponse, error) {
	response, err := commitExtended(ctx, kv, clientv3.OpGet(key), func(standIn *pb.RequestOp) *pb.TxnRequest {
		return &pb.TxnRequest{Success: []*pb.RequestOp{renewOperation(standIn.GetRequestRange().Key), standIn}}
	})
	if err != nil {
		return nil, err
	}

	ttl, err := decodeRenewedTTL(response.Responses[0])
	if err != nil || len(response.Responses) != 2 {
		return nil, errMalformed
	}

	renewed := &RenewResponse{Header: response.Header, TTL: ttl}
	if found := response.Responses[1].GetResponseRange().GetKvs(); len(found) > 0 {
		renewed.Kv = found[0]
	}
	return renewed, nil
}

// extensionError adds the matching error of this package to the failure of one of mökv's
// operations. It must run below etcd's KV, which drops the reason from the errors that it knows.
func extensionError(err error) error {
	if err == nil {
		return nil
	}

	failure := status.Convert(err)
	if failure.Code() == codes.Unimplemented {
		return fmt.Errorf("%w: it is etcd, or mökv 0.12.0 or older: %w", ErrUnsupported, err)
	}

	switch reason(failure) {
	case "NOT_UPGRADED":
		return fmt.Errorf("%w before its upgrade is finalized; run `mokv upgrade finish`: %w", ErrUnsupported, err)
	case "NOT_A_NUMBER":
		return fmt.Errorf("%w: %w", ErrNotANumber, err)
	case "NUMBER_OVERFLOW":
		return fmt.Errorf("%w: %w", ErrOverflow, err)
	default:
		return err
	}
}
