package mokv

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const stallTime = stallChecks * checkInterval

func TestASlowCallDelaysNoOther(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		slow, quick := f.put(f.Context()), f.get(f.Context())
		calls := stream.calls()

		stream.succeed(calls[1])
		f.expect(quick, viaPipeline)
		f.expectWaiting(slow)

		stream.succeed(calls[0])
		f.expect(slow, viaPipeline)
	})
}

func TestTheSenderSkipsCallsWhoseCallersHaveLeft(t *testing.T) {
	abandoned := make(chan struct{})
	close(abandoned)
	calls := []*call{{abandoned: abandoned}, {deadline: time.Now().Add(-time.Second)}, {}}

	p := &pipeline{pool: &pool{}, sent: map[uint64]*call{}}
	for _, c := range calls {
		c.field, c.done = putField, make(chan struct{})
		p.push(c)
	}

	message, _ := p.takeQueue()
	if string(message) != string(appendCall(nil, 1, 0, putField, nil)) || p.sent[1] != calls[2] || p.openBytes != calls[2].size() {
		t.Errorf("sent %x, and %d bytes are open", message, p.openBytes)
	}
}

func TestACallerGetsTheErrorOfItsContext(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		timed, cancelTimed := context.WithTimeout(f.Context(), 100*time.Millisecond+1)
		defer cancelTimed()
		cancellable, cancel := context.WithCancel(f.Context())
		late, cancelled := f.put(timed), f.put(cancellable)

		calls := stream.calls()
		if calls[0].timeoutMs != 101 || calls[1].timeoutMs != 0 {
			f.Errorf("the server got %+v", calls)
		}

		cancel()
		if err := f.outcome(cancelled).err; err != context.Canceled {
			f.Errorf("got %v", err)
		}

		// The server's timer is early. The write may have been applied, so it must not be repeated.
		stream.fail(calls[0], failure(codes.DeadlineExceeded, "context deadline exceeded", "DEADLINE_EXCEEDED"))
		if err := (<-late).err; err != context.DeadlineExceeded {
			f.Errorf("got %v", err)
		}
	})
}

func TestAFailureIsRepeatedOnlyIfThatIsSafe(t *testing.T) {
	cases := map[string]struct {
		err                                error
		repeatsRead, repeatsWrite, retires bool
	}{
		"compacted":       {rpctypes.ErrGRPCCompacted, false, false, false},
		"overloaded":      {failure(codes.ResourceExhausted, "etcdserver: too many requests", "OVERLOADED"), false, false, false},
		"range too large": {failure(codes.ResourceExhausted, "make a unary call", "RANGE_TOO_LARGE"), true, true, false},
		"deadline":        {failure(codes.DeadlineExceeded, "context deadline exceeded", "DEADLINE_EXCEEDED"), true, false, false},
		"no leader":       {rpctypes.ErrGRPCNoLeader, true, false, true},
		"unknown outcome": {rpctypes.ErrGRPCTimeoutDueToLeaderFail, true, false, true},
		"not serving":     {failure(codes.Unavailable, notServing, "NOT_SERVING"), true, true, true},
		"shutting down":   {failure(codes.Unavailable, "etcdserver: server stopped", "SHUTTING_DOWN"), true, true, true},
		"expired token":   {rpctypes.ErrGRPCInvalidAuthToken, true, true, true},
		"outdated JWT":    {rpctypes.ErrGRPCAuthOldRevision, true, true, true},
		"no token":        {rpctypes.ErrGRPCUserEmpty, true, true, true},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			test(t, clientv3.Config{}, func(f *fixture) {
				stream := f.open(f.Context())
				read, write := f.get(f.Context()), f.put(f.Context())
				for _, call := range stream.calls() {
					stream.fail(call, c.err)
				}

				for request, isRepeated := range map[<-chan outcome]bool{read: c.repeatsRead, write: c.repeatsWrite} {
					if isRepeated {
						f.expect(request, viaUnary)
					} else if err := f.outcome(request).err; !errors.Is(err, rpctypes.Error(c.err)) {
						f.Errorf("got %v", err)
					}
				}
				if stream.hasEndedRequests() != c.retires {
					f.Errorf("retired: %t", !c.retires)
				}
			})
		})
	}
}

func TestAfterTheLastMessageEvenWritesAreRepeated(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		begun, notBegun := f.put(f.Context()), f.put(f.Context())
		stream.succeed(stream.calls()[0])
		stream.send(appendVarint(nil, isLastField, 1))

		f.expect(begun, viaPipeline)
		f.expect(notBegun, viaUnary)
		if !stream.hasEndedRequests() {
			f.Error("the client keeps the stream open")
		}
		f.open(f.Context())
	})
}

func TestABrokenStreamRepeatsReadsAndFailsWrites(t *testing.T) {
	breaks := map[string]func(*serverStream){
		"no status":         func(s *serverStream) { s.status <- nil },
		"misleading status": func(s *serverStream) { s.status <- rpctypes.ErrGRPCRequestTooManyRequests },
		"malformed message": func(s *serverStream) { s.send(appendBytes(nil, resultsField, []byte{0xff})) },
	}

	for name, breakStream := range breaks {
		t.Run(name, func(t *testing.T) {
			test(t, clientv3.Config{}, func(f *fixture) {
				stream := f.open(f.Context())
				read := f.get(f.Context())
				readingTxn := f.start(f.Context(), clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpGet("k")}, nil))
				write := f.put(f.Context())
				writingTxn := f.start(f.Context(), clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpDelete("k")}))
				breakStream(stream)

				f.expect(read, viaUnary)
				f.expect(readingTxn, viaUnary)
				for _, request := range []<-chan outcome{write, writingTxn} {
					if err := f.outcome(request).err; status.Code(err) != codes.Unavailable {
						f.Errorf("got %v", err)
					}
				}
			})
		})
	}
}

func TestAResultOfAnotherMethodFailsItsCall(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		write := f.put(f.Context())
		stream.sendResult(stream.calls()[0].id, rangeField, &pb.RangeResponse{})
		if err := f.outcome(write).err; !errors.Is(err, errMalformed) {
			f.Errorf("got %v", err)
		}
	})
}

func TestAHangingMemberIsLeftButFinishesItsWrites(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		hanging := f.open(f.Context())
		read, write := f.get(f.Context()), f.put(f.Context())
		calls := hanging.calls()

		time.Sleep(stallTime - time.Nanosecond)
		f.expectWaiting(read)
		time.Sleep(time.Nanosecond)
		f.expect(read, viaUnary)

		time.Sleep(minPause)
		f.open(f.Context())

		time.Sleep(time.Hour)
		f.expectWaiting(write)
		hanging.succeed(calls...)
		f.expect(write, viaPipeline)
	})
}

func TestAHangingStreamIsCancelledOnceItsCallersHaveLeft(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		hanging := f.open(f.Context())
		ctx, cancel := context.WithCancel(f.Context())
		f.put(ctx)
		cancel()

		time.Sleep(stallTime + 2*checkInterval)
		if hanging.Context().Err() == nil {
			f.Error("the stream is still open")
		}
	})
}

func TestWaitingCallsAreBoundedAndFurtherOnesAreUnary(t *testing.T) {
	size := (&call{request: make([]byte, len("\n\x03key\x12\x05value"))}).size()
	for name, l := range map[string]limits{"calls": {2, 64 << 10}, "bytes": {1000, 2 * 2 * size}} {
		t.Run(name, func(t *testing.T) {
			test(t, clientv3.Config{}, func(f *fixture) {
				f.park()
				var streams []*serverStream
				for range maxPipelines {
					f.expect(f.put(f.Context()), viaUnary)
					streams = append(streams, f.accept(l))

					// A call counts until its result, even if its caller has left.
					for range 2 {
						ctx, cancel := context.WithCancel(f.Context())
						f.expectWaiting(f.put(ctx))
						cancel()
					}
				}
				f.expect(f.put(f.Context()), viaUnary)
				f.expectNewStreams(0)

				streams[3].succeed(streams[3].calls()...)
				write := f.put(f.Context())
				streams[3].succeed(streams[3].calls()...)
				f.expect(write, viaPipeline)
			})
		})
	}
}

func TestAPipelineStaysBelowAMebibyteAndHasASuccessorInTime(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		first := f.open(f.Context())
		var second *serverStream
		value := strings.Repeat("v", 2000)

		for sentBytes := 0; !first.hasEndedRequests(); sentBytes += len(value) {
			if sentBytes > retireBytes {
				f.Fatal("the pipeline does not retire")
			}
			write := f.start(f.Context(), clientv3.OpPut("k", value))
			first.succeed(first.calls()...)
			f.expect(write, viaPipeline)
			if len(f.streams) > 0 {
				second = f.accept(limits{calls: 1000, windowBytes: 64 << 10})
			}
		}

		write := f.put(f.Context())
		second.succeed(second.calls()...)
		f.expect(write, viaPipeline)
	})
}

func TestAnOldPipelineRetires(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		time.Sleep(maxAge - time.Nanosecond)
		if stream.hasEndedRequests() {
			f.Error("it has retired early")
		}
		time.Sleep(time.Nanosecond)
		if !stream.hasEndedRequests() {
			f.Error("it has not retired")
		}
		f.open(f.Context())
	})
}

// expectPause checks that the next pipeline opens after exactly pause.
func (f *fixture) expectPause(pause time.Duration) {
	f.Helper()
	f.expectNewStreams(0)
	time.Sleep(pause - time.Nanosecond)
	f.expect(f.put(f.Context()), viaUnary)
	f.expectNewStreams(0)

	time.Sleep(time.Nanosecond)
	f.expect(f.put(f.Context()), viaUnary)
	f.expectNewStreams(1)
}

func TestAServerWithoutPipelinesIsAskedOnceAMinute(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		f.park()
		f.expect(f.put(f.Context()), viaUnary)
		for range 2 {
			(<-f.streams).status <- status.Error(codes.Unimplemented, "unknown service mokv.v1.Pipeline")
			f.expectPause(time.Minute)
		}
	})
}

func TestThePauseAfterFailuresDoublesUntilACallSucceeds(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		f.park()
		f.expect(f.put(f.Context()), viaUnary)

		// A frozen member, or a proxy that buffers requests, never sends the limits.
		for _, pause := range []time.Duration{minPause, 2 * minPause, 4 * minPause} {
			<-(<-f.streams).Context().Done()
			f.expectPause(pause)
		}

		stream := f.accept(limits{calls: 1000, windowBytes: 64 << 10})
		f.put(f.Context())
		stream.succeed(stream.calls()...)
		stream.status <- nil
		f.expectPause(minPause)
	})
}

func TestClosingTheClientEndsItsCalls(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		f.open(f.Context())
		read, write := f.get(f.Context()), f.put(f.Context())
		f.client.Close()

		for _, request := range []<-chan outcome{read, write, f.put(f.Context())} {
			if err := (<-request).err; !clientv3.IsConnCanceled(err) {
				f.Errorf("got %v", err)
			}
		}
	})
}
