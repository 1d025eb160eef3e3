package mokv

// This file encodes the messages of proto/mokv/v1/pipeline.proto and txn.proto directly. Generated
// code would register their names globally, and conflict with any copy that the application has
// generated itself. The nested messages use etcd's own types.

import (
	"iter"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	pipelineMethod    = "/mokv.v1.Pipeline/Run"
	extendedTxnMethod = "/mokv.v1.KV/Txn"
)

// The field numbers of pipeline.proto.
const (
	callsField = 1 // PipelineRequest

	resultsField = 1 // PipelineResponse
	limitsField  = 2
	isLastField  = 3

	timeoutField = 2 // PipelineCall
	statusField  = 2 // PipelineResult

	idField          = 1 // PipelineCall and PipelineResult
	rangeField       = 6
	putField         = 7
	deleteRangeField = 8
	txnField         = 9
	extendedTxnField = 10

	maxCallsField    = 1 // PipelineLimits
	windowBytesField = 3
)

// The field numbers of txn.proto. etcd's types carry fields 100 and above as unknown fields.
const (
	numberField = 100 // Compare
	putTTLField = 100 // PutRequest

	addField   = 100 // RequestOp and ResponseOp
	renewField = 101

	keyField    = 1 // AddRequest and RenewRequest
	amountField = 2 // AddRequest
	addTTLField = 3

	sumField        = 2 // AddResponse
	renewedTTLField = 3 // RenewResponse
)

// maxEnvelopeBytes is the most that a call adds to its request: the gRPC frame if it is alone (5),
// its own tag and length (3), its id (4), its timeout (6), and the request's tag and length (3). A
// pipeline retires long before an id needs more.
const maxEnvelopeBytes = 21

var errMalformed = status.Error(codes.Internal, "mokv: the server sent a malformed response")

// rawCodec sends a []byte as it is, and receives into a *[]byte.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(message any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(message.([]byte))}, nil
}

func (rawCodec) Unmarshal(data mem.BufferSlice, message any) error {
	*message.(*[]byte) = data.Materialize()
	return nil
}

// A pipelineResponse is a PipelineResponse whose results are still encoded.
type pipelineResponse struct {
	results []result
	// limits is set only in the first message.
	limits *limits
	// isLast means that no call without a result has begun, and none will.
	isLast bool
}

type limits struct {
	calls       int
	windowBytes int
}

// A result holds the encoded response or status of a call, and its field number.
type result struct {
	id      uint64
	field   protowire.Number
	message []byte
}

// appendCall appends a call to a PipelineRequest. A timeout of 0 means none.
func appendCall(message []byte, id uint64, timeout time.Duration, method protowire.Number, request []byte) []byte {
	var buffer [32]byte
	head := appendVarint(buffer[:0], idField, id)

	// Round up, so that the server does not give up before the caller.
	if timeoutMs := divideUp(timeout, time.Millisecond); timeoutMs > 0 {
		head = appendVarint(head, timeoutField, uint64(min(timeoutMs, math.MaxUint32)))
	}

	message = protowire.AppendTag(message, callsField, protowire.BytesType)
	message = protowire.AppendVarint(message, uint64(len(head)+protowire.SizeTag(method)+protowire.SizeBytes(len(request))))
	return appendBytes(append(message, head...), method, request)
}

func decodePipelineResponse(encoded []byte) (pipelineResponse, error) {
	var response pipelineResponse
	var d decoder
	for f := range d.fields(encoded) {
		switch f.number {
		case resultsField:
			response.results = append(response.results, d.result(f.bytes))
		case limitsField:
			response.limits = &limits{
				calls:       int(min(d.find(f.bytes, maxCallsField).varint, math.MaxInt32)),
				windowBytes: int(min(d.find(f.bytes, windowBytesField).varint, math.MaxInt32)),
			}
		case isLastField:
			response.isLast = f.varint != 0
		}
	}
	return response, d.err
}

// failure returns the status of a result that has no response of the call's method.
func (r result) failure() *status.Status {
	var failure spb.Status
	if r.field != statusField || proto.Unmarshal(r.message, &failure) != nil || failure.Code == int32(codes.OK) {
		return status.Convert(errMalformed)
	}
	return status.FromProto(&failure)
}

// compareNumber returns a comparison of the number in key.
func compareNumber(key []byte, relation pb.Compare_CompareResult, number int64) *pb.Compare {
	compare := &pb.Compare{Key: key, Result: relation}
	return extend(compare, appendVarint(nil, numberField, protowire.EncodeZigZag(number)))
}

// addOperation returns an add. ttl is nil if a new key does not expire.
func addOperation(key []byte, amount int64, ttl *time.Duration) *pb.RequestOp {
	add := appendBytes(nil, keyField, key)
	add = appendVarint(add, amountField, protowire.EncodeZigZag(amount))
	if ttl != nil {
		add = appendSeconds(add, addTTLField, *ttl)
	}
	return extend(new(pb.RequestOp), appendBytes(nil, addField, add))
}

func renewOperation(key []byte) *pb.RequestOp {
	return extend(new(pb.RequestOp), appendBytes(nil, renewField, appendBytes(nil, keyField, key)))
}

func putOperation(put *pb.PutRequest, ttl time.Duration) *pb.RequestOp {
	extended := extend(proto.CloneOf(put), appendSeconds(nil, putTTLField, ttl))
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: extended}}
}

// decodeSum returns the sum in the response to an add.
func decodeSum(response *pb.ResponseOp) (int64, error) {
	sum, err := decodeExtension(response, addField, sumField)
	return protowire.DecodeZigZag(sum), err
}

// decodeRenewedTTL returns the TTL in the response to a renewal.
func decodeRenewedTTL(response *pb.ResponseOp) (time.Duration, error) {
	seconds, err := decodeExtension(response, renewField, renewedTTLField)
	return time.Duration(seconds) * time.Second, err
}

// decodeExtension returns an integer field of the response to one of mökv's operations.
func decodeExtension(response *pb.ResponseOp, operation, integer protowire.Number) (uint64, error) {
	var d decoder
	extension := d.find(response.ProtoReflect().GetUnknown(), operation)
	if extension.number != operation {
		return 0, errMalformed
	}
	value := d.find(extension.bytes, integer).varint
	return value, d.err
}

// extend attaches encoded fields to one of etcd's messages, whose type does not declare them.
func extend[M proto.Message](message M, fields []byte) M {
	message.ProtoReflect().SetUnknown(fields)
	return message
}

func appendVarint(message []byte, number protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(message, number, protowire.VarintType), value)
}

func appendBytes(message []byte, number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(message, number, protowire.BytesType), value)
}

func appendSeconds(message []byte, number protowire.Number, ttl time.Duration) []byte {
	return appendVarint(message, number, uint64(divideUp(ttl, time.Second)))
}

func divideUp(duration, unit time.Duration) int64 {
	if duration%unit > 0 {
		return int64(duration/unit) + 1
	}
	return int64(duration / unit)
}

// A decoder reads the fields of messages. It stops at a malformed one, and sets err.
type decoder struct {
	err error
}

// A field holds its value in varint or bytes, depending on its wire type.
type field struct {
	number protowire.Number
	varint uint64
	bytes  []byte
}

func (d *decoder) fields(message []byte) iter.Seq[field] {
	return func(yield func(field) bool) {
		for len(message) > 0 {
			number, wireType, size := protowire.ConsumeField(message)
			if size < 0 {
				d.err = errMalformed
				return
			}
			_, _, tagSize := protowire.ConsumeTag(message)
			value := message[tagSize:size]
			message = message[size:]

			f := field{number: number}
			switch wireType {
			case protowire.VarintType:
				f.varint, _ = protowire.ConsumeVarint(value)
			case protowire.BytesType:
				f.bytes, _ = protowire.ConsumeBytes(value)
			}
			if !yield(f) {
				return
			}
		}
	}
}

// find returns the last field with the given number, or the zero field.
func (d *decoder) find(message []byte, number protowire.Number) (found field) {
	for f := range d.fields(message) {
		if f.number == number {
			found = f
		}
	}
	return found
}

func (d *decoder) result(message []byte) (decoded result) {
	for f := range d.fields(message) {
		switch {
		case f.number == idField:
			decoded.id = f.varint
		case f.number <= extendedTxnField:
			decoded.field = f.number
			decoded.message = f.bytes
		}
	}
	return decoded
}
