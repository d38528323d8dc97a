package grpcapi

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
)

// stallTimeout is how long a connection may have queued responses without finishing sending any of
// them.
const stallTimeout = 30 * time.Second

// queueResponse encodes resp and counts its size toward the caller's admission limits until gRPC
// has sent it. gRPC queues a unary response without waiting for flow control, so a client that
// stops reading could otherwise accumulate responses without limit.
func (s *Server) queueResponse(ctx context.Context, r rule, p auth.Principal, resp any) (mem.BufferSlice, error) {
	encoded, err := protoalias.Codec.Marshal(resp)
	if err != nil || p.Account().Exempt {
		return encoded, err
	}
	c := connOf(ctx)
	if r.audience == anyone {
		return append(encoded, c.responses.add(ctx, c.acquireSlot())), nil
	}
	release := s.cfg.Limiter.Charge(p.Account(), admission.Request(encoded.Len()))
	return append(encoded, c.responses.add(ctx, release)), nil
}

// chargedStream counts a stream's unsent responses toward admission control (see queueResponse). It
// is used for streams that need no credentials or that answer with bounded data (rule.unaryLike).
// Other streams are limited only by flow control, because their clients may legitimately pause.
type chargedStream struct {
	grpc.ServerStream
	srv       *Server
	rule      rule
	principal auth.Principal
}

func (s chargedStream) SendMsg(m any) error {
	encoded, err := s.srv.queueResponse(s.Context(), s.rule, s.principal, m)
	if err != nil {
		return err
	}
	return s.ServerStream.SendMsg(encoded)
}

// responseQueue tracks the responses that gRPC has not yet written to one connection.
type responseQueue struct {
	onStall func()

	mu     sync.Mutex
	queued map[*endMarker]func() // each function releases a response from admission control
	stall  *time.Timer           // runs while any response is queued; see stallTimeout
	closed bool
}

// add starts tracking a response and returns an empty marker buffer to append to it. The release
// function is called once gRPC has freed that buffer or the queue is closed.
func (q *responseQueue) add(rpc context.Context, release func()) mem.Buffer {
	m := &endMarker{queue: q, rpc: rpc}
	m.Ref()
	q.mu.Lock()
	defer q.mu.Unlock()
	switch {
	case q.closed:
		release()
		return m
	case q.stall == nil:
		q.queued = map[*endMarker]func(){}
		q.stall = time.AfterFunc(stallTimeout, q.onStall)
	case len(q.queued) == 0:
		q.stall.Reset(stallTimeout)
	}
	q.queued[m] = release
	return m
}

func (q *responseQueue) removeLocked(m *endMarker) {
	release, ok := q.queued[m]
	if !ok {
		return
	}
	release()
	delete(q.queued, m)
	if len(q.queued) == 0 {
		q.stall.Stop()
	} else {
		q.stall.Reset(stallTimeout)
	}
}

// close returns the memory reserved for all queued responses to admission control, because gRPC
// does not free the buffers of a closed connection.
func (q *responseQueue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	for m := range q.queued {
		q.removeLocked(m)
	}
}

// endMarker is an empty, reference-counted buffer at the end of a response. gRPC drops the last
// reference when the response has been written or its RPC is canceled.
type endMarker struct {
	mem.SliceBuffer
	queue     *responseQueue
	rpc       context.Context
	refs      atomic.Int32
	freedOnce atomic.Bool
}

func (m *endMarker) Ref() { m.refs.Add(1) }

func (m *endMarker) Free() {
	// A response counts against the node's memory limit until gRPC has dropped all references to m.
	// If the RPC is canceled just before the response is queued, gRPC leaks one reference, and the
	// memory would stay reserved until the connection closes. So if the RPC was canceled, release
	// the memory without waiting for the count to reach zero. An RPC's context also ends on
	// success, but never before the first call to Free, so only that call checks it.
	canceled := !m.freedOnce.Swap(true) && m.rpc.Err() != nil
	if m.refs.Add(-1) == 0 || canceled {
		m.queue.mu.Lock()
		defer m.queue.mu.Unlock()
		m.queue.removeLocked(m)
	}
}
