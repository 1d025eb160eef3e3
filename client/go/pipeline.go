package mokv

import (
	"context"
	"math"
	"runtime"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
)

const (
	// A proxy treats a pipeline as one request, and by default nginx resets that at 1 MiB. So a
	// pipeline retires at retireBytes. It opens its successor at successorBytes, which is early
	// enough that no call falls back to unary.
	retireBytes    = 768 << 10
	successorBytes = 512 << 10
	// maxAge is the age at which a pipeline retires. The load then spreads over the members, and
	// follows changes of the client's endpoints.
	maxAge = 10 * time.Second
	// openTimeout limits the wait for the server's first message.
	openTimeout = 2 * time.Second
	// checkInterval is the interval at which a pipeline checks its age and its progress.
	checkInterval = 250 * time.Millisecond
	// A member is considered stalled if calls wait for stallChecks checks without any message.
	stallChecks = 4
)

type pipelineState int

const (
	// An opening pipeline accepts no calls until the server has sent its limits, so that no call is
	// lost on a server or proxy that does not support the service.
	opening pipelineState = iota
	active
	// A retired pipeline accepts no calls and half-closes its stream, but still delivers results.
	retired
)

// A pipeline is one stream of mokv.v1.Pipeline, connected to one member.
//
//	push ──> queue ── the sender is free ──> sent ── a result ──> the caller
//	           │ the stream ends               │ the stream ends
//	         unary                  unary if it is a read, or after is_last; otherwise UNAVAILABLE
//
// Three goroutines run it: run receives, send sends, and supervise enforces the timeouts.
type pipeline struct {
	pool     *pool
	openedAt time.Time
	// wake tells the sender that there are calls, or that the pipeline has retired.
	wake chan struct{}

	// The pool's mutex guards the fields below.
	state  pipelineState
	limits limits
	queue  []*call
	sent   map[uint64]*call
	lastID uint64
	// openBytes is the size of the calls in queue and sent, and totalBytes that of all calls so far.
	openBytes  int
	totalBytes int
	// silentChecks counts the checks that have found waiting calls since the last message.
	silentChecks int
}

func startPipeline(pool *pool) *pipeline {
	p := &pipeline{pool: pool, openedAt: time.Now(), wake: make(chan struct{}, 1), sent: map[uint64]*call{}}
	go p.run()
	return p
}

// run opens the stream, and delivers results until it ends.
func (p *pipeline) run() {
	ctx, cancel := context.WithCancel(p.pool.ctx)
	defer cancel()
	go func() {
		p.supervise(ctx)
		cancel()
	}()

	// etcd's interceptor logs in for each stream, so a new pipeline has a fresh token. It would
	// keep retrying that login after the client is closed.
	stop := context.AfterFunc(p.pool.client.Ctx(), cancel)
	stream, err := p.pool.client.ActiveConnection().NewStream(
		ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, pipelineMethod,
		grpc.ForceCodecV2(rawCodec{}), grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32))
	stop()

	if err == nil {
		go p.send(ctx, stream)
		err = p.receive(stream)
	}
	p.end(err)
}

// send sends all queued calls in one message, whenever there are any. It waits for no timer.
func (p *pipeline) send(ctx context.Context, stream grpc.ClientStream) {
	for {
		select {
		case <-p.wake:
		case <-ctx.Done():
			return
		}

		// Go runs a woken goroutine next. Without a yield, each message would have a single call.
		runtime.Gosched()

		// If sending fails, RecvMsg reports the cause to the receiver.
		message, isLast := p.takeQueue()
		if len(message) > 0 && stream.SendMsg(message) != nil {
			return
		}
		if isLast {
			_ = stream.CloseSend()
			return
		}
	}
}

// takeQueue encodes the queued calls whose callers still wait, and marks them as sent. isLast is
// true if no call can follow.
func (p *pipeline) takeQueue() (message []byte, isLast bool) {
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()

	size := 0
	for _, c := range p.queue {
		size += c.size()
	}
	message = make([]byte, 0, size)

	now := time.Now()
	for _, c := range p.queue {
		var timeout time.Duration
		if !c.deadline.IsZero() {
			timeout = c.deadline.Sub(now)
		}
		if c.isAbandoned() || (!c.deadline.IsZero() && timeout <= 0) {
			// The unary call sends nothing either, and returns the context's error.
			p.finish(c, nil, errUnary)
			continue
		}

		p.lastID++
		p.sent[p.lastID] = c
		message = appendCall(message, p.lastID, timeout, c.field, c.request)
	}

	clear(p.queue)
	p.queue = p.queue[:0]
	return message, p.state == retired
}

// receive handles the server's messages, and returns the error that ends the stream.
func (p *pipeline) receive(stream grpc.ClientStream) error {
	for {
		var encoded []byte
		if err := stream.RecvMsg(&encoded); err != nil {
			return err
		}
		message, err := decodePipelineResponse(encoded)
		if err != nil {
			return err
		}
		p.handle(message)
	}
}

func (p *pipeline) handle(message pipelineResponse) {
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()

	p.silentChecks = 0
	if message.limits != nil && p.state == opening {
		p.limits = *message.limits
		p.state = active
	}

	for _, result := range message.results {
		// A read is missing here if it was retried during a stall.
		if c, ok := p.sent[result.id]; ok {
			delete(p.sent, result.id)
			p.deliver(c, result)
		}
	}

	if message.isLast {
		p.retire()
		p.handBack(func(*call) bool { return true })
	}
}

// supervise checks the pipeline periodically, and returns when its stream should be cancelled.
func (p *pipeline) supervise(ctx context.Context) {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ticker.C:
			if !p.check() {
				return
			}
		case <-ctx.Done():
			return
		}
	}
}

// check retires the pipeline if it is old or stalled, and reports whether its stream is still
// needed.
func (p *pipeline) check() bool {
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()

	age := time.Since(p.openedAt)
	if p.state == opening && age >= openTimeout {
		p.fail()
		return false
	}

	// The server ends a retired stream itself, unless it hangs.
	if p.state == retired && !p.hasCallers() {
		return false
	}

	if len(p.queue)+len(p.sent) > 0 {
		p.silentChecks++
	}
	if p.silentChecks == stallChecks {
		// Other members can answer the reads. The sent writes must wait, since they may be applied.
		p.fail()
		p.handBack(func(c *call) bool { return c.isRead })
	}
	if age >= maxAge {
		p.retire()
	}
	return true
}

// end removes the pipeline from its pool, and finishes the calls that have no result.
func (p *pipeline) end(cause error) {
	p.pool.mu.Lock()
	defer p.pool.mu.Unlock()

	p.pool.pipelines = slices.DeleteFunc(p.pool.pipelines, func(other *pipeline) bool { return other == p })
	if status.Code(cause) == codes.Unimplemented {
		// The server is etcd. It may be migrated while the client runs, so ask again later.
		p.pool.backOff(maxPause)
	}
	p.fail()

	// The status of the stream is not the outcome of a call, and could suggest that a write was
	// rejected. Only a closed client keeps its error, which clientv3.IsConnCanceled recognises.
	if p.pool.client.ActiveConnection().GetState() != connectivity.Shutdown {
		cause = status.Errorf(codes.Unavailable,
			"mokv: the pipeline ended without a result, so the write may have been applied: %s", status.Convert(cause).Message())
	}

	p.handBack(func(c *call) bool { return c.isRead })
	for _, c := range p.sent {
		p.finish(c, nil, cause)
	}
	clear(p.sent)
}

// The methods below require the pool's mutex to be held.

// hasSpace reports whether the server would accept c immediately. A server replenishes the
// flow-control window in steps, so only half of it is certain to be available.
func (p *pipeline) hasSpace(c *call) bool {
	return p.state == active &&
		len(p.queue)+len(p.sent) < p.limits.calls &&
		p.openBytes+c.size() <= p.limits.windowBytes/2
}

func (p *pipeline) push(c *call) {
	if p.totalBytes < successorBytes && p.totalBytes+c.size() >= successorBytes {
		p.pool.open()
	}

	p.queue = append(p.queue, c)
	p.openBytes += c.size()
	p.totalBytes += c.size()

	if p.totalBytes >= retireBytes {
		p.retire()
	}
	p.wakeSender()
}

// deliver passes a result to its caller. A pipeline bypasses etcd's interceptor, so a failure that
// the interceptor would retry is retried as a unary call.
func (p *pipeline) deliver(c *call, result result) {
	if result.field == c.field {
		p.pool.pause = 0
		p.finish(c, result.message, nil)
		return
	}

	failure := result.failure()
	if needsAnotherPipeline(failure) {
		p.fail()
	}

	switch {
	case needsUnaryCall(failure, c.isRead):
		p.finish(c, nil, errUnary)
	case failure.Code() == codes.DeadlineExceeded && !c.deadline.IsZero():
		// The server's timer fired first. The caller's follows, and gives it the context's error.
		p.openBytes -= c.size()
	default:
		p.finish(c, nil, failure.Err())
	}
}

// handBack makes the callers of all queued calls, and of the sent calls that are safe to retry,
// fall back to unary calls.
func (p *pipeline) handBack(isSafe func(*call) bool) {
	for _, c := range p.queue {
		p.finish(c, nil, errUnary)
	}
	p.queue = nil

	for id, c := range p.sent {
		if isSafe(c) {
			delete(p.sent, id)
			p.finish(c, nil, errUnary)
		}
	}
}

func (p *pipeline) finish(c *call, response []byte, err error) {
	p.openBytes -= c.size()
	c.finish(response, err)
}

func (p *pipeline) hasCallers() bool {
	for _, c := range p.sent {
		if !c.isAbandoned() {
			return true
		}
	}
	return len(p.queue) > 0
}

// fail retires the pipeline, and delays the next one. It does nothing to a retired pipeline.
func (p *pipeline) fail() {
	if p.state != retired {
		p.pool.backOff(minPause)
		p.retire()
	}
}

func (p *pipeline) retire() {
	p.state = retired
	p.wakeSender()
}

func (p *pipeline) wakeSender() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}
