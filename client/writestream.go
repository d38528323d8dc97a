package client

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

const (
	// maxStreamWrites limits in-flight writes per stream; the rest are queued. It is half the
	// server's limit because the server releases a write slightly later than the client does.
	maxStreamWrites = 512
	// maxDirectBytes limits the in-flight bytes up to which callers send frames themselves. gRPC
	// buffers 64 KiB per stream before a send blocks, and a blocked send ignores the caller's
	// context.
	maxDirectBytes = 60 << 10
	// frameOverhead is an upper bound on a frame's size excluding its key and value.
	frameOverhead = 128

	writeReopenMin = 5 * time.Millisecond
	writeReopenMax = 200 * time.Millisecond
)

// writes carries the writes for one address: over one stream that all callers share,
// opened when it is needed, or as single calls to a node that knows no such stream.
// The zero value is ready.
type writes struct {
	mu struct {
		sync.Mutex
		current *writeStream // nil: none is open
		pause   backoff.ExponentialBackOff
		retryAt time.Time // no stream is opened before
		err     error     // why the last one ended
	}
}

// write does one write at r and returns the answer or an error of rpcFailed's kind.
// ctx must have a deadline. The frame is the caller's again when write returns.
func (c *Client) write(ctx context.Context, r *remote, frame *kvdv1.WriteFrame) (*kvdv1.WriteResponse, error) {
	s, err := r.writes.stream(c, r)
	if err != nil {
		return nil, err
	}
	return s.do(ctx, frame)
}

// stream is the open stream, or a new one that is being opened; nil, nil: use single
// calls.
func (w *writes) stream(c *Client, r *remote) (*writeStream, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s := w.mu.current; s != nil {
		return s, nil
	}
	if time.Now().Before(w.mu.retryAt) {
		return nil, notSent(w.mu.err)
	}
	s := &writeStream{c: c, r: r, opened: make(chan struct{})}
	s.mu.sent = map[uint64]sentWrite{}
	if !c.tasks.spawn(s.run) {
		return nil, ErrClosed
	}
	w.mu.current = s
	return s, nil
}

// gone takes the stream's end in. Others are opened with pauses between them unless
// this one was of use.
func (w *writes) gone(s *writeStream, err error, responded bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.mu.current, w.mu.err = nil, err
	switch {
	case responded:
		w.mu.pause = backoff.ExponentialBackOff{}
		w.mu.retryAt = time.Time{}
	default:
		if w.mu.pause.InitialInterval == 0 {
			w.mu.pause = backoff.ExponentialBackOff{
				InitialInterval: writeReopenMin, MaxInterval: writeReopenMax, Multiplier: 2, RandomizationFactor: 0.5,
			}
		}
		w.mu.retryAt = time.Now().Add(w.mu.pause.NextBackOff())
	}
}

// stream is one KV.Write stream.
type writeStream struct {
	c      *Client
	r      *remote
	opened chan struct{}        // closed once the attempt to open rpc has finished
	rpc    kvdv1.KV_WriteClient // nil if opening failed
	stop   context.CancelFunc

	mu struct {
		sync.Mutex
		lastID uint64
		// sent holds the frames awaiting a result. Abandoned frames remain because they still count
		// against the server's limit.
		sent  map[uint64]sentWrite
		bytes int // total size of the frames in sent
		// queue holds unsent frames in order.
		queue []*streamCall
		// sending is set while a goroutine has the exclusive right to send. Invariant: if the queue
		// is not empty, either sending is set or sent is full.
		sending   bool
		responded bool  // at least one result was received
		err       error // set when the stream ends
		rejected  bool  // the stream ended before the server accepted it
	}
}

type sentWrite struct {
	call *streamCall // nil if the caller stopped waiting
	size int
}

// streamCall is a write awaiting its result. It is pooled, so done must be empty between uses.
type streamCall struct {
	id      uint64
	size    int
	encoded *grpc.PreparedMsg // set if the frame was queued
	done    chan streamResult // capacity 1
}

type streamResult struct {
	result *kvdv1.WriteResult // nil if err is set
	err    error
}

var streamCalls = sync.Pool{New: func() any { return &streamCall{done: make(chan streamResult, 1)} }}

// run opens the stream and receives until it ends.
func (s *writeStream) run() {
	ctx, stop := context.WithCancel(s.c.ctx)
	defer stop()
	stream, err := s.r.kv.Write(ctx)
	if err != nil {
		s.end(err, true)
		close(s.opened)
		return
	}
	s.rpc, s.stop = stream, stop
	close(s.opened)
	for {
		result, err := stream.Recv()
		if err != nil {
			header, _ := stream.Header() // nil if the server never accepted the stream
			s.end(err, header == nil)
			return
		}
		s.deliver(result)
	}
}

// do sends the frame and waits for its result.
func (s *writeStream) do(ctx context.Context, frame *kvdv1.WriteFrame) (*kvdv1.WriteResponse, error) {
	select {
	case <-s.opened:
	default:
		select {
		case <-s.opened:
		case <-ctx.Done():
			return nil, notSent(rpcFailed(s.r.addr, status.FromContextError(ctx.Err()).Err()))
		}
	}
	call := streamCalls.Get().(*streamCall)
	call.size = len(frame.GetPut().GetKey()) + len(frame.GetPut().GetValue()) + len(frame.GetDelete().GetKey()) + frameOverhead
	frame.TimeoutMs = timeoutMs(ctx)
	if err := s.send(call, frame); err != nil {
		streamCalls.Put(call)
		return nil, err
	}
	var a streamResult
	select {
	case a = <-call.done:
	case <-ctx.Done():
		a = s.abandon(call, ctx.Err())
	}
	call.encoded = nil
	streamCalls.Put(call)
	if a.err != nil {
		return nil, a.err
	}
	return s.response(a.result)
}

// timeoutMs returns the time until ctx's deadline, rounded up so that the server does not time out
// first.
func timeoutMs(ctx context.Context) uint32 {
	deadline, ok := ctx.Deadline()
	if !ok {
		return 0
	}
	const limit = time.Hour
	left := min(max(time.Until(deadline), time.Millisecond), limit)
	return uint32((left + time.Millisecond - 1) / time.Millisecond)
}

// response converts a result to a response or a classified error.
func (s *writeStream) response(r *kvdv1.WriteResult) (*kvdv1.WriteResponse, error) {
	if resp := r.GetResponse(); resp != nil {
		return resp, nil
	}
	code := codes.Code(r.GetCode())
	if code == codes.OK {
		code = codes.Internal
	}
	st := status.New(code, r.GetMessage())
	if r.GetDetail() != nil {
		if with, err := st.WithDetails(r.GetDetail()); err == nil {
			st = with
		}
	}
	return nil, rpcFailed(s.r.addr, st.Err())
}

// send sends the frame, or queues it if sending could block. If it returns nil, a result will be
// delivered to call.done.
func (s *writeStream) send(call *streamCall, frame *kvdv1.WriteFrame) error {
	s.mu.Lock()
	if s.mu.err != nil {
		defer s.mu.Unlock()
		return s.failureLocked(false)
	}
	s.mu.lastID++
	call.id, frame.Id = s.mu.lastID, s.mu.lastID
	if !s.mu.sending && len(s.mu.queue) == 0 && s.hasCapacityLocked() && s.mu.bytes+call.size <= maxDirectBytes {
		s.mu.sending = true
		s.sentLocked(call)
		s.mu.Unlock()
		s.sendOne(frame)
		s.mu.Lock()
		s.mu.sending = false
		s.kickLocked()
		s.mu.Unlock()
		return nil
	}
	s.mu.Unlock()
	// Encode now, because the caller may reuse the key and value before the frame is sent.
	call.encoded = new(grpc.PreparedMsg)
	if err := call.encoded.Encode(s.rpc, frame); err != nil {
		return notSent(rpcFailed(s.r.addr, err))
	}
	s.mu.Lock()
	if s.mu.err != nil {
		defer s.mu.Unlock()
		return s.failureLocked(false)
	}
	s.mu.queue = append(s.mu.queue, call)
	s.kickLocked()
	s.mu.Unlock()
	return nil
}

func (s *writeStream) hasCapacityLocked() bool { return len(s.mu.sent) < maxStreamWrites }

func (s *writeStream) sentLocked(call *streamCall) {
	s.mu.sent[call.id] = sentWrite{call, call.size}
	s.mu.bytes += call.size
}

// sendOne sends a message. The caller must have set sending. Errors end the stream and are reported
// by run.
func (s *writeStream) sendOne(m any) {
	if err := s.rpc.SendMsg(m); err != nil && !errors.Is(err, io.EOF) {
		s.stop() // make sure that run notices a client-side error
	}
}

// kickLocked starts draining the queue if there is capacity and no active sender.
func (s *writeStream) kickLocked() {
	if !s.mu.sending && len(s.mu.queue) > 0 && s.hasCapacityLocked() {
		s.mu.sending = s.c.tasks.spawn(s.drain)
	}
}

// drain sends queued frames and then clears sending. It may block on flow control.
func (s *writeStream) drain() {
	for {
		s.mu.Lock()
		if len(s.mu.queue) == 0 || !s.hasCapacityLocked() {
			s.mu.sending = false
			s.mu.Unlock()
			return
		}
		call := s.mu.queue[0]
		s.mu.queue = slices.Delete(s.mu.queue, 0, 1)
		s.sentLocked(call)
		encoded := call.encoded // call may be reused once the lock is released
		s.mu.Unlock()
		s.sendOne(encoded)
	}
}

// deliver passes a result to its caller, if the caller is still waiting.
func (s *writeStream) deliver(r *kvdv1.WriteResult) {
	s.mu.Lock()
	w := s.mu.sent[r.GetId()]
	delete(s.mu.sent, r.GetId())
	s.mu.bytes -= w.size
	s.mu.responded = true
	s.kickLocked()
	s.mu.Unlock()
	if w.call != nil {
		w.call.done <- streamResult{result: r}
	}
}

// abandon stops waiting for a call. If its result has already arrived, abandon returns that
// instead.
func (s *writeStream) abandon(call *streamCall, cause error) streamResult {
	err := rpcFailed(s.r.addr, status.FromContextError(cause).Err())
	s.mu.Lock()
	if w, ok := s.mu.sent[call.id]; ok {
		w.call = nil
		s.mu.sent[call.id] = w
		s.mu.Unlock()
		return streamResult{err: err}
	}
	if i := slices.Index(s.mu.queue, call); i >= 0 {
		s.mu.queue = slices.Delete(s.mu.queue, i, i+1)
		s.mu.Unlock()
		return streamResult{err: notSent(err)}
	}
	s.mu.Unlock()
	return <-call.done // deliver or end removed the call and is about to send its result
}

// end fails all pending calls.
func (s *writeStream) end(err error, rejected bool) {
	s.mu.Lock()
	s.mu.err, s.mu.rejected = err, rejected
	sent, queue := s.mu.sent, s.mu.queue
	s.mu.sent, s.mu.queue, s.mu.bytes = nil, nil, 0
	lost, unsent := s.failureLocked(true), s.failureLocked(false)
	responded := s.mu.responded
	s.mu.Unlock()
	s.r.writes.gone(s, unsent, responded)
	for _, w := range sent {
		if w.call != nil {
			w.call.done <- streamResult{err: lost}
		}
	}
	for _, call := range queue {
		call.done <- streamResult{err: unsent}
	}
}

// failureLocked returns the error for a write that was pending when the stream ended. sent
// indicates whether its frame had been sent.
func (s *writeStream) failureLocked(sent bool) error {
	err := rpcFailed(s.r.addr, s.mu.err)
	switch {
	case s.mu.rejected:
		// The server rejected the whole stream, so the status applies to every frame.
	case reasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY:
		// A server that shuts down gracefully first responds to every write that it has started.
	default:
		// The status concerns the connection or another frame, so this write's outcome is unknown.
		class := ErrUnavailable
		if s.c.ctx.Err() != nil {
			class = context.Canceled
		}
		err = &rpcError{class: class, text: err.Error(), ambiguous: true}
	}
	if !sent {
		return notSent(err)
	}
	return err
}

// notSent makes the failure of a call that of one which the node has not seen.
func notSent(err error) error {
	var e *rpcError
	if !errors.As(err, &e) || !e.ambiguous {
		return err
	}
	known := *e
	known.ambiguous = false
	return &known
}
