package mokv

// The tests of this package run in bubbles of testing/synctest, against a scripted server. Their
// time is virtual, and each fails if a goroutine outlives the client. tests/interop/go has the tests
// with real servers.

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
)

// The revision in a response tells how its request travelled.
const (
	viaUnary    = 1
	viaPipeline = 2
)

// A fixture is a wrapped client and its server. The server answers unary calls at once, and leaves
// each pipeline to the test.
type fixture struct {
	*testing.T
	client *clientv3.Client
	// streams has the pipelines that the client has opened, and the test has not accepted.
	streams chan *serverStream
	// unaryCalls counts the calls that have reached the server.
	unaryCalls atomic.Int64
	// unaryFailures has the errors for the next unary calls. Further calls succeed.
	unaryFailures chan error
}

// A serverStream is the server's end of a pipeline.
type serverStream struct {
	grpc.ServerStream
	// messages is closed when the client ends its requests.
	messages chan []receivedCall
	status   chan error
}

type receivedCall struct {
	id, timeoutMs uint64
	field         protowire.Number
}

// An outcome has the route of a successful request, or its error.
type outcome struct {
	route int64
	err   error
}

// test runs body in a bubble, with a client that has config.
func test(t *testing.T, config clientv3.Config, body func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, streams: make(chan *serverStream, 100), unaryFailures: make(chan error, 10)}
		listener := bufconn.Listen(1 << 20)
		server := grpc.NewServer(grpc.UnknownServiceHandler(f.serve))
		go server.Serve(listener)
		defer server.Stop()

		dial := func(context.Context, string) (net.Conn, error) { return listener.Dial() }
		config.Endpoints = []string{"scripted:1"}
		config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial)}
		config.Logger = zap.NewNop()

		var err error
		if f.client, err = clientv3.New(config); err != nil {
			t.Fatal(err)
		}
		defer f.client.Close()
		if err := Wrap(f.client); err != nil {
			t.Fatal(err)
		}
		body(f)
	})
}

func (f *fixture) serve(_ any, stream grpc.ServerStream) error {
	if method, _ := grpc.MethodFromServerStream(stream); method == pipelineMethod {
		return f.servePipeline(stream)
	}

	var request pb.RangeRequest
	if err := stream.RecvMsg(&request); err != nil {
		return err
	}
	if string(request.Key) == "parked" {
		<-stream.Context().Done()
		return nil
	}

	f.unaryCalls.Add(1)
	select {
	case err := <-f.unaryFailures:
		return err
	default:
		// All responses have their header in the same field.
		return stream.SendMsg(&pb.PutResponse{Header: &pb.ResponseHeader{Revision: viaUnary}})
	}
}

func (f *fixture) servePipeline(stream grpc.ServerStream) error {
	s := &serverStream{ServerStream: stream, messages: make(chan []receivedCall, 10_000), status: make(chan error, 1)}
	f.streams <- s

	go func() {
		defer close(s.messages)
		for message := new(emptypb.Empty); stream.RecvMsg(message) == nil; {
			var d decoder
			var calls []receivedCall
			for call := range d.fields(message.ProtoReflect().GetUnknown()) {
				decoded := d.result(call.bytes)
				calls = append(calls, receivedCall{decoded.id, d.find(call.bytes, timeoutField).varint, decoded.field})
			}
			s.messages <- calls
		}
	}()

	select {
	case err := <-s.status:
		return err
	case <-stream.Context().Done():
		return nil
	}
}

// park keeps one request in flight, so that no other is alone.
func (f *fixture) park() {
	go f.client.Get(f.Context(), "parked")
	synctest.Wait()
}

// open makes the client open a pipeline for ctx, and gives it ample limits.
func (f *fixture) open(ctx context.Context) *serverStream {
	f.Helper()
	f.park()
	f.expect(f.put(ctx), viaUnary)
	return f.accept(limits{calls: 1000, windowBytes: 64 << 10})
}

// accept sends limits on the pipeline that the client has just opened.
func (f *fixture) accept(l limits) *serverStream {
	f.Helper()
	f.expectNewStreams(1)
	s := <-f.streams
	encoded := appendVarint(appendVarint(nil, maxCallsField, uint64(l.calls)), windowBytesField, uint64(l.windowBytes))
	s.send(appendBytes(nil, limitsField, encoded))
	synctest.Wait()
	return s
}

// start begins a request, and returns once it can get no further.
func (f *fixture) start(ctx context.Context, op clientv3.Op) <-chan outcome {
	synctest.Wait()
	done := make(chan outcome, 1)
	go func() {
		response, err := f.client.Do(ctx, op)
		headers := []*pb.ResponseHeader{
			(*pb.RangeResponse)(response.Get()).GetHeader(), (*pb.PutResponse)(response.Put()).GetHeader(),
			(*pb.DeleteRangeResponse)(response.Del()).GetHeader(), (*pb.TxnResponse)(response.Txn()).GetHeader(),
		}
		done <- outcome{cmp.Or(headers...).GetRevision(), err}
	}()
	synctest.Wait()
	return done
}

func (f *fixture) put(ctx context.Context) <-chan outcome {
	return f.start(ctx, clientv3.OpPut("key", "value"))
}

func (f *fixture) get(ctx context.Context) <-chan outcome {
	return f.start(ctx, clientv3.OpGet("key"))
}

// outcome returns the outcome of a request that must have ended by now.
func (f *fixture) outcome(request <-chan outcome) outcome {
	f.Helper()
	synctest.Wait()
	if len(request) == 0 {
		f.Fatal("the request still waits")
	}
	return <-request
}

func (f *fixture) expect(request <-chan outcome, route int64) {
	f.Helper()
	if found := f.outcome(request); found != (outcome{route: route}) {
		f.Fatalf("got %+v instead of the route %d", found, route)
	}
}

func (f *fixture) expectWaiting(request <-chan outcome) {
	f.Helper()
	synctest.Wait()
	if len(request) > 0 {
		f.Fatalf("the request has ended with %+v", <-request)
	}
}

func (f *fixture) expectNewStreams(count int) {
	f.Helper()
	synctest.Wait()
	if len(f.streams) != count {
		f.Fatalf("%d new pipelines instead of %d", len(f.streams), count)
	}
}

// calls returns the calls that have arrived since it last ran.
func (s *serverStream) calls() (calls []receivedCall) {
	synctest.Wait()
	for range len(s.messages) {
		calls = append(calls, <-s.messages...)
	}
	return calls
}

// hasEndedRequests reports whether the client has closed its side. Call it after calls.
func (s *serverStream) hasEndedRequests() bool {
	synctest.Wait()
	select {
	case _, isOpen := <-s.messages:
		return !isOpen
	default:
		return false
	}
}

func (s *serverStream) requiresLeader() bool {
	return len(metadata.ValueFromIncomingContext(s.Context(), "hasleader")) > 0
}

func (s *serverStream) send(message []byte) {
	_ = s.SendMsg(extend(new(emptypb.Empty), message))
}

func (s *serverStream) sendResult(id uint64, field protowire.Number, message proto.Message) {
	encoded, _ := proto.Marshal(message)
	s.send(appendBytes(nil, resultsField, appendBytes(appendVarint(nil, idField, id), field, encoded)))
}

func (s *serverStream) succeed(calls ...receivedCall) {
	for _, call := range calls {
		s.sendResult(call.id, call.field, &pb.PutResponse{Header: &pb.ResponseHeader{Revision: viaPipeline}})
	}
}

func (s *serverStream) fail(call receivedCall, err error) {
	s.sendResult(call.id, statusField, status.Convert(err).Proto())
}

// failure returns an error as mökv sends it.
func failure(code codes.Code, message, reason string) error {
	detailed, _ := status.New(code, message).WithDetails(&errdetails.ErrorInfo{Domain: "mokv", Reason: reason})
	return detailed.Err()
}
