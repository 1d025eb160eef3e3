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

// [Add], [PutWithTTL] and [GetAndRenew] return these errors in addition to those of a transaction.
// Test for them with [errors.Is]. All of them leave the store unchanged.
var (
	// ErrUnsupported means that the server is etcd or an older mökv, or that the cluster's upgrade
	// is not finalized. The error message states the cause.
	ErrUnsupported = errors.New("mokv: the server does not support this operation")
	// ErrNotWrapped means that [Wrap] was not called on the underlying client, or that a wrapper,
	// such as etcd's leasing package, rewrites transactions.
	ErrNotWrapped = errors.New("mokv: the KV did not pass the operation on; call mokv.Wrap on its client")
	// ErrNotANumber means that the key's value is not a signed 64-bit decimal integer.
	ErrNotANumber = errors.New("mokv: the value is not a number")
	// ErrOverflow means that the sum does not fit in 64 bits.
	ErrOverflow = errors.New("mokv: the sum overflows")
	// ErrInvalidBounds means that the minimum of an add is greater than its maximum.
	ErrInvalidBounds = errors.New("mokv: the minimum is greater than the maximum")
)

// An AddOption configures an [Add].
type AddOption func(*addOptions)

// addOptions holds the options of an add. Unset options are nil.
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

// AddResponse is the result of an [Add].
type AddResponse struct {
	Header *pb.ResponseHeader
	// Added is false if the sum would have been out of bounds.
	Added bool
	// Value is the sum, or the key's current value if Added is false.
	Value int64
}

// Add atomically adds amount to the decimal integer stored at key. A missing key counts as 0, and
// an existing key keeps its lease.
//
// kv must be a client passed to [Wrap], or a wrapper of its KV. A namespace applies to key.
//
// An add that fails with UNAVAILABLE, a timeout or a cancellation may have been applied. It is not
// retried, because it could then count twice.
func Add(ctx context.Context, kv clientv3.KV, key string, amount int64, opts ...AddOption) (*AddResponse, error) {
	var options addOptions
	for _, opt := range opts {
		opt(&options)
	}
	if options.min != nil && options.max != nil && *options.min > *options.max {
		return nil, ErrInvalidBounds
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

	// Comparisons are strict, so each compares with the first number whose sum is out of bounds. If
	// no int64 violates a bound, its comparison is omitted.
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

// PutWithTTL writes a key that expires after ttl, rounded up to whole seconds, unless it is written
// again or renewed. The key gets its own lease, so opts must not include WithLease or
// WithIgnoreLease.
//
// kv must be a client passed to [Wrap], or a wrapper of its KV. A namespace applies to key.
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

// RenewResponse is the result of a [GetAndRenew].
type RenewResponse struct {
	Header *pb.ResponseHeader
	// Kv is nil if the key does not exist.
	Kv *mvccpb.KeyValue
	// TTL is the key's remaining time to live, or 0 if it does not exist or does not expire.
	TTL time.Duration
}

// GetAndRenew atomically reads a key and restarts the TTL of its lease. It requires permission to
// write all keys attached to that lease. Like a write, it is not retried if its member fails, but
// the caller can safely retry it.
//
// kv must be a client passed to [Wrap], or a wrapper of its KV. A namespace applies to key.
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

// extensionError wraps the failure of one of mökv's operations in this package's matching error. It
// must run below etcd's KV, which drops the reason from the errors that it recognises.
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
