package write

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

const (
	// maxStreamWrites limits in-flight writes per stream; the rest are queued. It is half the
	// server's limit because the server counts a write as in flight slightly longer than the client
	// does.
	maxStreamWrites = 512
	// maxDirectBytes is the number of bytes in flight above which callers queue their frames
	// instead of sending them directly. A send blocks once gRPC has buffered 64 KiB for the stream,
	// and a blocked caller could not react to its context.
	maxDirectBytes = 60 << 10
	// maxMessageBytes is the size at which the sender stops adding frames to a gRPC message.
	maxMessageBytes = 1 << 20
	// frameOverhead is an upper bound on a frame's size excluding its key and value.
	frameOverhead = 128
	framesField   = 1 // protobuf field number of WriteFrames.frames

	writeReopenMin = 5 * time.Millisecond
	writeReopenMax = 200 * time.Millisecond
)

// Streams holds one lazily opened write stream per node. It is safe for concurrent use.
type Streams struct {
	ctx    context.Context
	tasks  *syncutil.Group
	jitter func(id uint64) float64
	calls  sync.Pool // of *streamCall

	mu      sync.Mutex
	targets map[*conn.Remote]*target
}

// target is the state of the stream to one node.
type target struct {
	current *stream // nil if no stream is open
	backoff backoff.Backoff
	retryAt time.Time // earliest time to reopen the stream
	err     error     // why the last stream ended
}

// NewStreams returns an empty Streams. It starts its goroutines with tasks.Go, and they stop when
// ctx is done.
func NewStreams(ctx context.Context, tasks *syncutil.Group, jitter func(id uint64) float64) *Streams {
	w := &Streams{ctx: ctx, tasks: tasks, jitter: jitter, targets: map[*conn.Remote]*target{}}
	w.calls.New = func() any { return &streamCall{done: make(chan streamResult, 1)} }
	return w
}

// Write sends one write to r and waits for its result. It does not retry and does not retain frame.
// After an error, conn.MayHaveApplied reports whether the write may have taken effect.
func (w *Streams) Write(ctx context.Context, r *conn.Remote, frame *kvdv1.WriteFrame) (*kvdv1.WriteResponse, error) {
	s, err := w.open(r)
	if err != nil {
		return nil, err
	}
	select {
	case <-s.opened:
	default:
		select {
		case <-s.opened:
		case <-ctx.Done():
			return nil, conn.NotSent(conn.FromRPC(s.r.Addr, status.FromContextError(ctx.Err()).Err()))
		}
	}
	call := w.calls.Get().(*streamCall)
	defer w.calls.Put(call)
	call.size = frameSize(frame)
	frame.TimeoutMs = timeoutMs(ctx)
	if err := s.send(call, frame); err != nil {
		return nil, err
	}
	var a streamResult
	select {
	case a = <-call.done:
	case <-ctx.Done():
		a = s.abandon(call, ctx.Err())
	}
	call.encoded = nil
	if a.err != nil {
		return nil, a.err
	}
	return s.response(ctx, a.result)
}

// frameSize estimates the size of an encoded frame.
func frameSize(frame *kvdv1.WriteFrame) int {
	put, page := frame.GetPut(), frame.GetDeletePage()
	return frameOverhead + len(put.GetKey()) + len(put.GetValue()) + len(frame.GetDelete().GetKey()) +
		len(frame.GetBatch().GetWrites()) + len(page.GetPrefix()) + len(page.GetStartAfter())
}

// open returns the stream to r, starting one if necessary. During backoff it returns the error that
// ended the previous stream.
func (w *Streams) open(r *conn.Remote) (*stream, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	t := w.targets[r]
	switch {
	case t == nil:
		jitter := func() float64 { return w.jitter(0) }
		t = &target{backoff: backoff.Backoff{Min: writeReopenMin, Max: writeReopenMax, Jitter: jitter}}
		w.targets[r] = t
	case t.current != nil:
		return t.current, nil
	case time.Now().Before(t.retryAt):
		return nil, t.err
	}
	s := &stream{owner: w, r: r, opened: make(chan struct{})}
	s.mu.sent = map[uint64]sentWrite{}
	if !w.tasks.Go(s.run) {
		return nil, kvd.ErrClosed
	}
	t.current = s
	return s, nil
}

// ended records that the stream to r has ended. If the stream never delivered a result, the next
// one is opened only after a backoff.
func (w *Streams) ended(r *conn.Remote, err error, responded bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	t := w.targets[r]
	t.current, t.err = nil, err
	if responded {
		t.backoff.Reset()
	} else {
		t.retryAt = time.Now().Add(t.backoff.Next())
	}
}

// stream is one KV.Write stream.
type stream struct {
	owner  *Streams
	r      *conn.Remote
	opened chan struct{}        // closed once the gRPC stream has opened or failed to open
	rpc    kvdv1.KV_WriteClient // nil if opening failed
	stop   context.CancelFunc

	mu struct {
		sync.Mutex
		lastID uint64
		// sent holds the frames awaiting a result. A frame remains even if its caller stops
		// waiting, because it still counts against the server's limit on in-flight writes.
		sent    map[uint64]sentWrite
		bytes   int // total size of the frames in sent
		waiting int // frames in sent whose callers are still waiting
		// queue holds unsent frames in order.
		queue []*streamCall
		// sending is set while a goroutine has the exclusive right to send. Invariant: if the queue
		// is not empty, either sending is set or maxStreamWrites frames are in flight.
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

// streamCall is a write awaiting its result. It is pooled, so its done channel must be empty
// between uses.
type streamCall struct {
	id      uint64
	size    int
	encoded mem.Buffer        // the frame encoded as a WriteFrames message; nil unless queued
	done    chan streamResult // capacity 1
}

type streamResult struct {
	result *kvdv1.WriteResult // nil if err is set
	err    error
}

// run opens the stream and receives until it ends.
func (s *stream) run() {
	ctx, stop := context.WithCancel(s.owner.ctx)
	defer stop()
	rpc, err := s.connect(ctx)
	if err != nil {
		s.end(err, true)
		close(s.opened)
		return
	}
	s.rpc, s.stop = rpc, stop
	close(s.opened)
	for {
		m, err := rpc.Recv()
		if err != nil {
			s.end(err, false)
			return
		}
		s.deliver(m.GetResults())
	}
}

// connect returns the gRPC stream once the node has accepted it. A write that was sent earlier would have an
// unknown outcome if the stream then failed, even at a node that is still starting or belongs to another cluster.
func (s *stream) connect(ctx context.Context) (kvdv1.KV_WriteClient, error) {
	rpc, err := s.r.KV.Write(ctx, grpc.ForceCodecV2(protoalias.Codec))
	if err != nil {
		return nil, err
	}
	if header, _ := rpc.Header(); header == nil {
		_, err = rpc.Recv() // returns the status with which the stream has ended
	}
	return rpc, err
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
func (s *stream) response(ctx context.Context, r *kvdv1.WriteResult) (*kvdv1.WriteResponse, error) {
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
	return nil, s.r.FromResult(ctx, st.Err())
}

// send sends the frame, or queues it if sending could block or concurrent writes could share its
// message. If it returns nil, a result will be delivered to call.done.
func (s *stream) send(call *streamCall, frame *kvdv1.WriteFrame) error {
	s.mu.Lock()
	if s.mu.err != nil {
		defer s.mu.Unlock()
		return s.failureLocked(false)
	}
	s.mu.lastID++
	call.id, frame.Id = s.mu.lastID, s.mu.lastID
	alone := len(s.mu.queue)+s.mu.waiting == 0
	if alone && !s.mu.sending && s.hasCapacityLocked() && s.mu.bytes+call.size <= maxDirectBytes {
		s.mu.sending = true
		s.sentLocked(call)
		s.mu.Unlock()
		s.sendOne(&kvdv1.WriteFrames{Frames: []*kvdv1.WriteFrame{frame}})
		s.mu.Lock()
		s.mu.sending = false
		s.kickLocked()
		s.mu.Unlock()
		return nil
	}
	s.mu.Unlock()
	// Encode now, because the caller may reuse the key and value before the frame is sent.
	buf := protoalias.Buffers.Get(call.size)
	var err error
	if *buf, err = protoalias.AppendMessage((*buf)[:0], framesField, frame); err != nil {
		return conn.NotSent(conn.FromRPC(s.r.Addr, err))
	}
	call.encoded = mem.NewBuffer(buf, protoalias.Buffers)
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

func (s *stream) hasCapacityLocked() bool { return len(s.mu.sent) < maxStreamWrites }

func (s *stream) sentLocked(call *streamCall) {
	s.mu.sent[call.id] = sentWrite{call, call.size}
	s.mu.bytes += call.size
	s.mu.waiting++
}

// sendOne sends a message. The caller must have set the sending flag. A send error ends the stream,
// and stream.run then reports it.
func (s *stream) sendOne(m any) {
	if err := s.rpc.SendMsg(m); err != nil && !errors.Is(err, io.EOF) {
		s.stop() // make sure that stream.run notices a client-side error
	}
}

// kickLocked starts draining the queue if there is capacity and no active sender.
func (s *stream) kickLocked() {
	if !s.mu.sending && len(s.mu.queue) > 0 && s.hasCapacityLocked() {
		s.mu.sending = s.owner.tasks.Go(s.drain)
	}
}

// drain sends queued frames and then clears the sending flag. It may block on flow control.
func (s *stream) drain() {
	for {
		runtime.Gosched() // let runnable callers add their frames to this message
		s.mu.Lock()
		if len(s.mu.queue) == 0 || !s.hasCapacityLocked() {
			s.mu.sending = false
			s.mu.Unlock()
			return
		}
		// Concatenated protobuf encodings decode as one message, so the queued frames need no
		// re-encoding.
		message := make(mem.BufferSlice, 0, len(s.mu.queue))
		for size := 0; len(message) < len(s.mu.queue) && size < maxMessageBytes && s.hasCapacityLocked(); {
			call := s.mu.queue[len(message)]
			s.sentLocked(call)
			message = append(message, call.encoded)
			size += call.size
		}
		s.mu.queue = slices.Delete(s.mu.queue, 0, len(message))
		s.mu.Unlock()
		s.sendOne(message)
	}
}

// deliver passes results to the callers that are still waiting.
func (s *stream) deliver(results []*kvdv1.WriteResult) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range results {
		w := s.mu.sent[r.GetId()]
		delete(s.mu.sent, r.GetId())
		s.mu.bytes -= w.size
		if w.call != nil {
			s.mu.waiting--
			w.call.done <- streamResult{result: r}
		}
	}
	s.mu.responded = true
	s.kickLocked()
}

// abandon stops waiting for a call. If its result has already arrived, abandon returns that
// instead.
func (s *stream) abandon(call *streamCall, cause error) streamResult {
	err := conn.FromRPC(s.r.Addr, status.FromContextError(cause).Err())
	s.mu.Lock()
	if w, ok := s.mu.sent[call.id]; ok {
		w.call = nil
		s.mu.waiting--
		s.mu.sent[call.id] = w
		s.mu.Unlock()
		return streamResult{err: err}
	}
	if i := slices.Index(s.mu.queue, call); i >= 0 {
		s.mu.queue = slices.Delete(s.mu.queue, i, i+1)
		s.mu.Unlock()
		return streamResult{err: conn.NotSent(err)}
	}
	s.mu.Unlock()
	return <-call.done // another goroutine removed the call and is about to send its result
}

// end fails all pending calls.
func (s *stream) end(err error, rejected bool) {
	s.mu.Lock()
	s.mu.err, s.mu.rejected = err, rejected
	sent, queue := s.mu.sent, s.mu.queue
	s.mu.sent = nil
	s.mu.queue = nil
	s.mu.bytes = 0
	lost := s.failureLocked(true)
	unsent := s.failureLocked(false)
	responded := s.mu.responded
	s.mu.Unlock()
	s.owner.ended(s.r, unsent, responded)
	for _, w := range sent {
		if w.call != nil {
			w.call.done <- streamResult{err: lost}
		}
	}
	for _, call := range queue {
		call.done <- streamResult{err: unsent}
	}
}

// failureLocked returns the error for a write that was pending when the stream ended. The sent flag
// indicates whether its frame had been sent.
func (s *stream) failureLocked(sent bool) error {
	err := conn.FromRPC(s.r.Addr, s.mu.err)
	switch {
	case s.mu.rejected:
		// The server rejected the whole stream, so the status applies to every frame.
	case conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY:
		// A server that shuts down gracefully first responds to every write that it has started.
		// This write got no response, so it was not applied.
	default:
		// The status concerns the connection or another frame, so this write's outcome is unknown.
		class := kvd.ErrUnavailable
		if s.owner.ctx.Err() != nil {
			class = context.Canceled
		}
		err = &conn.Error{Class: class, Message: err.Error(), Ambiguous: true}
	}
	if !sent {
		return conn.NotSent(err)
	}
	return err
}
