package mokv

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// maxRequestBytes is the size of the largest pipelined request. A larger one would gain little.
	maxRequestBytes = 2 << 10
	// maxListedKeys is the highest limit of a pipelined list. A long response would delay the
	// results behind it.
	maxListedKeys = 100
	// maxAverageReadBytes is the threshold for readBytes above which reads are unary. Large values
	// gain nothing in a pipeline, and would all come from one member.
	maxAverageReadBytes = 16 << 10
)

// errUnary means that a request must be sent as a unary call. It is a read, or was not applied.
var errUnary = errors.New("mokv: the request needs a unary call")

// A router sits below etcd's KV, and sends each request through a pipeline or as a unary call.
type router struct {
	// KVClient makes the unary calls, with etcd's retries and token refreshes.
	pb.KVClient
	conn *grpc.ClientConn

	// The metadata of a stream is fixed, so requests that require a leader use separate streams.
	plain, withLeader *pool

	// inFlight counts the pending requests that are eligible for a pipeline, even if sent as unary.
	inFlight atomic.Int64
	// readBytes is the moving average of the value bytes returned by the eligible reads.
	readBytes atomic.Int64
}

func newRouter(client *clientv3.Client) *router {
	return &router{
		KVClient:   clientv3.RetryKVClient(client),
		conn:       client.ActiveConnection(),
		plain:      &pool{client: client, ctx: context.Background()},
		withLeader: &pool{client: client, ctx: clientv3.WithRequireLeader(context.Background())},
	}
}

func (r *router) Range(ctx context.Context, request *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	return r.send(ctx, rangeField, request, opts, r.KVClient.Range)
}

func (r *router) Put(ctx context.Context, request *pb.PutRequest, opts ...grpc.CallOption) (*pb.PutResponse, error) {
	return r.send(ctx, putField, request, opts, r.KVClient.Put)
}

func (r *router) DeleteRange(ctx context.Context, request *pb.DeleteRangeRequest, opts ...grpc.CallOption) (*pb.DeleteRangeResponse, error) {
	return r.send(ctx, deleteRangeField, request, opts, r.KVClient.DeleteRange)
}

func (r *router) Txn(ctx context.Context, request *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if extended := replacePlaceholder(ctx, request); extended != nil {
		response, err := r.send(ctx, extendedTxnField, extended, opts, r.extendedTxn)
		return response, extensionError(err)
	}
	return r.send(ctx, txnField, request, opts, r.KVClient.Txn)
}

// extendedTxn sends a transaction with mökv's operations as a unary call.
//
// etcd's interceptor retries even a write after CANCELLED or DEADLINE_EXCEEDED, for example from a
// proxy, unless the context has ended. An add would then count twice, so such a status cancels the
// call's context.
func (r *router) extendedTxn(ctx context.Context, request *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	preventRetry := grpc.OnFinish(func(err error) {
		// gRPC sends nothing after the deadline, and the retries end with the context's own error.
		if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
			return
		}
		if code := status.Code(err); code == codes.Canceled || code == codes.DeadlineExceeded {
			cancel()
		}
	})

	response := new(pb.TxnResponse)
	if err := r.conn.Invoke(ctx, extendedTxnMethod, request, response, append(slices.Clip(opts), preventRetry)...); err != nil {
		return nil, err
	}
	return response, nil
}

// messagePointer is the pointer type of the generated message T.
type messagePointer[T any] interface {
	*T
	proto.Message
}

// send sends a request through a pipeline if it is eligible, and otherwise by calling unary. In a
// pipeline, field selects the method.
func (r *router) send[Request proto.Message, T any, Response messagePointer[T]](
	ctx context.Context, field protowire.Number, request Request, opts []grpc.CallOption,
	unary func(context.Context, Request, ...grpc.CallOption) (Response, error),
) (Response, error) {
	pipelines := r.poolFor(ctx)
	maxSendBytes, maxReceiveBytes := messageLimits(opts)
	if pipelines == nil || mayReturnMany(request) || proto.Size(request) > min(maxRequestBytes, maxSendBytes) {
		return unary(ctx, request, opts...)
	}

	isRead := onlyReads(request)
	isAlone := r.inFlight.Add(1) == 1
	defer r.inFlight.Add(-1)

	// A lone request has nothing to share a message with.
	encoded, err := []byte(nil), errUnary
	if !isAlone && (!isRead || r.readBytes.Load() <= maxAverageReadBytes) {
		encoded, err = pipelines.run(ctx, field, request, isRead)
	}

	var response Response
	switch {
	case errors.Is(err, errUnary):
		response, err = unary(ctx, request, opts...)
	case err == nil:
		response = new(T)
		err = decodeResponse(encoded, response, maxReceiveBytes)
	}
	if err != nil {
		return nil, err
	}

	if isRead {
		// Concurrent updates may overwrite each other, which an estimate can tolerate.
		r.readBytes.Store((15*r.readBytes.Load() + int64(valueBytes(response))) / 16)
	}
	return response, nil
}

// poolFor returns the pool for the metadata of ctx, or nil if that metadata cannot be pipelined.
func (r *router) poolFor(ctx context.Context) *pool {
	md, _ := metadata.FromOutgoingContext(ctx)
	switch {
	case len(md) == 0:
		return r.plain
	case len(md) == 1 && slices.Equal(md[rpctypes.MetadataRequireLeaderKey], []string{rpctypes.MetadataHasLeader}):
		return r.withLeader
	default:
		return nil
	}
}

// messageLimits returns the client's MaxCallSendMsgSize and MaxCallRecvMsgSize, which etcd's KV
// passes with each request.
func messageLimits(opts []grpc.CallOption) (sendBytes, receiveBytes int) {
	sendBytes, receiveBytes = math.MaxInt32, math.MaxInt32
	for _, opt := range opts {
		switch opt := opt.(type) {
		case grpc.MaxSendMsgSizeCallOption:
			sendBytes = opt.MaxSendMsgSize
		case grpc.MaxRecvMsgSizeCallOption:
			receiveBytes = opt.MaxRecvMsgSize
		}
	}
	return sendBytes, receiveBytes
}

// decodeResponse decodes a pipelined response, and fails as gRPC would for a unary one.
func decodeResponse(encoded []byte, response proto.Message, maxBytes int) error {
	if len(encoded) > maxBytes {
		return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", len(encoded), maxBytes)
	}
	if err := proto.Unmarshal(encoded, response); err != nil {
		return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
	}
	return nil
}

// valueBytes returns the total size of the values in a read's response. proto.Size would cache its
// result in the response, which would break a caller's reflect.DeepEqual.
func valueBytes(response proto.Message) (size int) {
	switch response := response.(type) {
	case *pb.RangeResponse:
		for _, kv := range response.GetKvs() {
			size += len(kv.Value)
		}
	case *pb.TxnResponse:
		for _, result := range response.GetResponses() {
			size += valueBytes(result.GetResponseRange()) + valueBytes(result.GetResponseTxn())
		}
	}
	return size
}

// mayReturnMany reports whether a response to request can contain more than maxListedKeys keys from
// one range.
func mayReturnMany(request proto.Message) bool {
	switch request := request.(type) {
	case *pb.RangeRequest:
		isLimited := request.CountOnly || (request.Limit > 0 && request.Limit <= maxListedKeys)
		return len(request.RangeEnd) > 0 && !isLimited
	case *pb.DeleteRangeRequest:
		return len(request.RangeEnd) > 0 && request.PrevKv
	case *pb.TxnRequest:
		return hasOperation(request, mayReturnMany)
	default:
		return false
	}
}

// onlyReads reports whether request changes nothing, so that it is always safe to retry.
func onlyReads(request proto.Message) bool {
	switch request := request.(type) {
	case *pb.RangeRequest:
		return true
	case *pb.TxnRequest:
		return !hasOperation(request, func(operation proto.Message) bool { return !onlyReads(operation) })
	default:
		return false
	}
}

// hasOperation reports whether an operation in either branch of txn matches. An operation that etcd
// does not know is passed as nil.
func hasOperation(txn *pb.TxnRequest, matches func(proto.Message) bool) bool {
	isMatch := func(operation *pb.RequestOp) bool {
		switch request := operation.Request.(type) {
		case *pb.RequestOp_RequestRange:
			return matches(request.RequestRange)
		case *pb.RequestOp_RequestPut:
			return matches(request.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			return matches(request.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			return matches(request.RequestTxn)
		default:
			return matches(nil)
		}
	}
	return slices.ContainsFunc(txn.Success, isMatch) || slices.ContainsFunc(txn.Failure, isMatch)
}
