package mokv

import (
	"context"
	"errors"
	"math"
	"math/big"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

func TestBoundsHoldAtTheEndsOfTheIntegers(t *testing.T) {
	passes := func(options addOptions, number, amount int64) bool {
		compares := options.txn(nil, amount).Compare
		if len(compares) == 0 {
			return true
		}
		var d decoder
		limit := protowire.DecodeZigZag(d.find(compares[0].ProtoReflect().GetUnknown(), numberField).varint)
		if compares[0].Result == pb.Compare_GREATER {
			return number > limit
		}
		return number < limit
	}

	edges := []int64{math.MinInt64, math.MinInt64 + 1, -2, -1, 0, 1, 2, math.MaxInt64 - 1, math.MaxInt64}
	for _, number := range edges {
		for _, amount := range edges {
			for _, bound := range edges {
				order := new(big.Int).Add(big.NewInt(number), big.NewInt(amount)).Cmp(big.NewInt(bound))
				if passes(addOptions{min: &bound}, number, amount) != (order >= 0) ||
					passes(addOptions{max: &bound}, number, amount) != (order <= 0) {
					t.Errorf("%d + %d with the bound %d", number, amount, bound)
				}
			}
		}
	}
}

func TestATTLIsRoundedUp(t *testing.T) {
	for ttl, seconds := range map[time.Duration]int64{0: 0, 1: 1, time.Second: 1, time.Second + 1: 2, math.MaxInt64: 9223372037} {
		if found := divideUp(ttl, time.Second); found != seconds {
			t.Errorf("%v became %d s", ttl, found)
		}
	}
}

func TestTheErrorsOfOperationsKeepTheirStatus(t *testing.T) {
	for sent, expected := range map[error]error{
		failure(codes.Unimplemented, "unknown method", "UNKNOWN_METHOD"):             ErrUnsupported,
		failure(codes.FailedPrecondition, "etcdserver: not capable", "NOT_UPGRADED"): ErrUnsupported,
		failure(codes.FailedPrecondition, "no number", "NOT_A_NUMBER"):               ErrNotANumber,
		failure(codes.OutOfRange, "overflow", "NUMBER_OVERFLOW"):                     ErrOverflow,
	} {
		test(t, clientv3.Config{}, func(f *fixture) {
			stream := f.open(f.Context())
			go func() { stream.fail((<-stream.messages)[0], sent) }()
			if _, err := Add(f.Context(), f.client, "k", 1); !errors.Is(err, expected) || status.Code(err) != status.Code(sent) {
				f.Errorf("%v became %v", sent, err)
			}
		})
	}
}

func TestAnAddWithAnUnknownOutcomeIsNotRepeated(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		stream := f.open(f.Context())
		before := f.unaryCalls.Load()
		go func() {
			<-stream.messages
			stream.status <- nil
		}()
		if _, err := Add(f.Context(), f.client, "k", 1); status.Code(err) != codes.Unavailable {
			f.Errorf("got %v", err)
		}
		if f.unaryCalls.Load() != before {
			f.Error("the add was repeated")
		}
	})
}

func TestAUnaryAddIsRetriedOnlyIfItHadNoEffect(t *testing.T) {
	for _, code := range []codes.Code{codes.Canceled, codes.DeadlineExceeded, codes.Unavailable} {
		test(t, clientv3.Config{}, func(f *fixture) {
			f.unaryFailures <- status.Error(codes.Unavailable, notServing)
			f.unaryFailures <- status.Error(code, "a proxy has given up")
			ctx, cancel := context.WithTimeout(f.Context(), time.Hour)
			defer cancel()

			if _, err := Add(ctx, f.client, "k", 1); status.Code(err) != code || f.unaryCalls.Load() != 2 {
				f.Errorf("%v: got %v after %d calls", code, err, f.unaryCalls.Load())
			}
		})
	}
}

// A lateContext ends a second after the deadline that it reports, as if its timer were delayed.
type lateContext struct{ context.Context }

func (c lateContext) Deadline() (time.Time, bool) {
	deadline, ok := c.Context.Deadline()
	return deadline.Add(-time.Second), ok
}

func TestAUnaryAddPastItsDeadlineReturnsTheErrorOfItsContext(t *testing.T) {
	test(t, clientv3.Config{}, func(f *fixture) {
		ctx, cancel := context.WithTimeout(f.Context(), time.Second)
		defer cancel()
		if _, err := Add(lateContext{ctx}, f.client, "k", 1); err != context.DeadlineExceeded || f.unaryCalls.Load() != 0 {
			f.Errorf("got %v after %d calls", err, f.unaryCalls.Load())
		}
	})
}
