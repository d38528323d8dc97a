package grpcapi

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

const (
	// MaxStreamWrites limits the writes in flight on one stream. A write is in flight until its
	// result is being sent.
	MaxStreamWrites = 1024
	// MaxIdleWriters limits the goroutines of one stream that wait for the next burst of writes.
	MaxIdleWriters = 32
)

// writeStream serves one client's stream of writes. Its goroutines take turns receiving: the one
// that receives a frame passes the turn on and executes the write itself. This avoids a handoff on
// the write's path and reuses stacks that have already grown.
type writeStream struct {
	srv    *Server
	stream kvdv1.KV_WriteServer
	turn   chan struct{} // holds one token; the goroutine that takes it receives the next frame
	idle   atomic.Int32  // goroutines waiting for the turn
	sendMu sync.Mutex    // gRPC allows only one sender at a time

	ending  chan struct{} // closed when the stream stops accepting writes
	drained chan struct{} // closed once ending is closed and no write is in flight

	mu struct {
		sync.Mutex
		open  map[uint64]struct{} // IDs of the writes in flight
		ended bool
		err   error // the stream's status, set when it ends
	}
}

// Write serves a stream of writes. On shutdown or under memory pressure, the stream ends with
// REASON_NOT_READY after the result of every executed write has been sent, so a write without a
// result had no effect.
func (s kvService) Write(stream kvdv1.KV_WriteServer) error {
	overload := s.cfg.Limiter.Overload()
	// The header lets the client distinguish a stream that never started from one that broke.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	w := &writeStream{
		srv: s.Server, stream: stream, turn: make(chan struct{}, 1),
		ending: make(chan struct{}), drained: make(chan struct{}),
	}
	w.mu.open = map[uint64]struct{}{}
	w.passTurn()
	select {
	case <-w.ending:
	case <-stream.Context().Done():
		w.end(context.Cause(stream.Context())) // the client left or its token became invalid
	case <-s.cfg.Life.Stopping(): // returning unblocks the goroutine in Recv
		w.end(rpcerr.ErrShuttingDown)
	case <-overload.Done():
		w.end(rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 250*time.Millisecond,
			"node is low on memory; retry later"))
	}
	<-w.drained
	w.sendMu.Lock() // wait for the last result to be sent
	defer w.sendMu.Unlock()
	return w.mu.err
}

// work receives and executes writes until the stream ends or enough other goroutines are idle.
func (w *writeStream) work() {
	for w.takeTurn() {
		frame, err := w.receive()
		if errors.Is(err, io.EOF) { // the client is done sending and awaits its results
			w.end(nil)
			return
		}
		if err != nil {
			w.end(err)
			return
		}
		w.passTurn()
		w.execute(frame)
	}
}

// takeTurn waits for the turn to receive. It returns false if the goroutine should exit.
func (w *writeStream) takeTurn() bool {
	select {
	case <-w.turn:
		return true
	default:
	}
	defer w.idle.Add(-1)
	if w.idle.Add(1) > MaxIdleWriters {
		return false
	}
	select {
	case <-w.turn:
		return true
	case <-w.ending:
		return false
	}
}

// passTurn releases the turn and ensures that a goroutine will take it.
func (w *writeStream) passTurn() {
	w.turn <- struct{}{}
	// An idle goroutine is certain to take the turn, so start a new one only if there is none.
	if w.idle.Load() == 0 {
		w.srv.cfg.Life.Go(func(context.Context) { w.work() })
	}
}

// receive returns the next write to execute.
func (w *writeStream) receive() (*kvdv1.WriteFrame, error) {
	for {
		frame, err := w.stream.Recv()
		if err != nil {
			return nil, err
		}
		admitted, err := w.admit(frame.GetId())
		if err != nil || admitted {
			return frame, err
		}
		// Send the rejection before receiving another frame. If the client is not reading results,
		// Send blocks, and the node stops reading the client's writes.
		err = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 20*time.Millisecond,
			"stream has reached its limit of %d writes in flight; wait for results", MaxStreamWrites)
		w.srv.requests.WithLabelValues(kvdv1.KV_Write_FullMethodName, codes.ResourceExhausted.String()).Inc()
		w.sendMu.Lock()
		_ = w.stream.Send(writeResultOf(frame.GetId(), nil, err))
		w.sendMu.Unlock()
	}
}

// admit registers a write, or returns false if the stream is full. An invalid ID is an error that
// ends the stream, because the client could not match a result to it.
func (w *writeStream) admit(id uint64) (bool, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	_, used := w.mu.open[id]
	switch {
	case w.mu.ended:
		return false, errStreamEnded
	case id == 0:
		return false, rpcerr.Invalid("write ID must not be zero")
	case used:
		return false, rpcerr.Invalid("write ID %d is already in flight on this stream", id)
	case len(w.mu.open) >= MaxStreamWrites:
		return false, nil
	}
	w.mu.open[id] = struct{}{}
	return true, nil
}

// errStreamEnded never reaches a client, because the stream already has its status.
var errStreamEnded = errors.New("write stream has ended")

// execute performs one write like the equivalent unary RPC and sends its result.
func (w *writeStream) execute(frame *kvdv1.WriteFrame) {
	id := frame.GetId() // copy the ID so that frame can be garbage collected before Send
	ctx := w.stream.Context()
	if ms := frame.GetTimeoutMs(); ms > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(ms)*time.Millisecond)
		defer cancel()
	}
	resp, err := track(ctx, w.srv, kvdv1.KV_Write_FullMethodName, func() (*kvdv1.WriteResponse, error) {
		switch op := frame.GetOp().(type) {
		case *kvdv1.WriteFrame_Put:
			return w.srv.backend.KV.Put(ctx, auth.FromContext(ctx), op.Put)
		case *kvdv1.WriteFrame_Delete:
			return w.srv.backend.KV.Delete(ctx, auth.FromContext(ctx), op.Delete)
		}
		return nil, rpcerr.Invalid("write frame contains neither a put nor a delete")
	})
	w.sendMu.Lock()
	defer w.sendMu.Unlock()
	// Release the ID first, because the client may reuse it as soon as it sees the result.
	w.complete(id)
	_ = w.stream.Send(writeResultOf(id, resp, err)) // Recv also reports a broken stream
}

// writeResultOf converts the return values of a unary write to a stream result.
func writeResultOf(id uint64, resp *kvdv1.WriteResponse, err error) *kvdv1.WriteResult {
	if err == nil {
		return &kvdv1.WriteResult{Id: id, Response: resp}
	}
	st := status.Convert(err)
	return &kvdv1.WriteResult{Id: id, Code: uint32(st.Code()), Message: st.Message(), Detail: rpcerr.DetailOf(err)}
}

func (w *writeStream) complete(id uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.mu.open, id)
	w.drainedLocked()
}

// end stops accepting writes. The first caller's err becomes the stream's status.
func (w *writeStream) end(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.mu.ended {
		return
	}
	w.mu.ended, w.mu.err = true, err
	close(w.ending)
	w.drainedLocked()
}

// drainedLocked closes drained after the last write of an ended stream. It must be called exactly
// once per state change.
func (w *writeStream) drainedLocked() {
	if w.mu.ended && len(w.mu.open) == 0 {
		close(w.drained)
	}
}
