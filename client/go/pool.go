package mokv

import (
	"context"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// maxPipelines limits the pipelines of a pool, including the retired ones. Each holds at most
	// half of its flow-control window in requests, so this also bounds the pool's memory.
	maxPipelines = 16
	// After a failure, no pipeline opens for minPause. The pause doubles up to maxPause, until a
	// call succeeds in a pipeline.
	minPause = 100 * time.Millisecond
	maxPause = time.Minute
)

// A pool manages the pipelines for one set of metadata, and opens them on demand.
//
// A call never waits for a pipeline, or for space in one. It is sent as a unary call instead, and
// another pipeline opens for later calls. So slow calls cannot hold up the others.
type pool struct {
	client *clientv3.Client
	// ctx carries the metadata of the streams.
	ctx context.Context

	// mu guards the fields below, and the state of the pipelines.
	mu sync.Mutex
	// pipelines is ordered from oldest to newest.
	pipelines   []*pipeline
	pause       time.Duration
	pausedUntil time.Time
}

// A call is a request in a pipeline. It stays there until its result arrives, even if its caller
// has stopped waiting.
type call struct {
	field   protowire.Number
	request []byte
	isRead  bool
	// deadline is zero if the call has none.
	deadline time.Time
	// abandoned is closed once the caller's context has ended.
	abandoned <-chan struct{}

	// done is closed once response or err is set.
	done     chan struct{}
	response []byte
	err      error
}

// run sends a request through a pipeline, and returns the encoded response. It returns errUnary if
// the caller must send the request as a unary call.
func (p *pool) run(ctx context.Context, field protowire.Number, request proto.Message, isRead bool) ([]byte, error) {
	encoded, err := proto.Marshal(request)
	if err != nil || ctx.Err() != nil {
		return nil, errUnary
	}

	c := &call{field: field, request: encoded, isRead: isRead, abandoned: ctx.Done(), done: make(chan struct{})}
	c.deadline, _ = ctx.Deadline()
	if !p.enqueue(c) {
		return nil, errUnary
	}

	select {
	case <-c.done:
		return c.response, c.err
	case <-c.abandoned:
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// enqueue adds c to the oldest pipeline that has space, and reports whether there was one.
func (p *pool) enqueue(c *call) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, pipeline := range p.pipelines {
		if pipeline.hasSpace(c) {
			pipeline.push(c)
			return true
		}
	}
	p.open()
	return false
}

// open starts another pipeline, unless one is still opening or a limit forbids it. The caller holds
// p.mu.
func (p *pool) open() {
	isOpening := func(candidate *pipeline) bool { return candidate.state == opening }
	if len(p.pipelines) >= maxPipelines || slices.ContainsFunc(p.pipelines, isOpening) || time.Now().Before(p.pausedUntil) {
		return
	}
	p.pipelines = append(p.pipelines, startPipeline(p))
}

// backOff delays the next pipeline by at least minimum. Failures during a pause count as one,
// because all pipelines of a member fail together. The caller holds p.mu.
func (p *pool) backOff(minimum time.Duration) {
	if now := time.Now(); !now.Before(p.pausedUntil) {
		p.pause = min(max(2*p.pause, minimum), maxPause)
		p.pausedUntil = now.Add(p.pause)
	}
}

// finish passes the outcome of c to its caller. It never blocks.
func (c *call) finish(response []byte, err error) {
	c.response = response
	c.err = err
	close(c.done)
}

func (c *call) isAbandoned() bool {
	select {
	case <-c.abandoned:
		return true
	default:
		return false
	}
}

// size returns an upper bound on the bytes that c occupies in its stream.
func (c *call) size() int {
	return len(c.request) + maxEnvelopeBytes
}
