package grpcapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// MaxStreamWrites limits the writes in flight on one stream. A write is in flight until its
	// result is being sent.
	MaxStreamWrites = 1024

	// framesField is the protobuf field number of WriteFrames.frames.
	framesField = 1
)

// writeStream serves one client's stream of writes. One goroutine proposes the writes of each
// message as a batch, and the handler's goroutine sends the results that have accumulated.
type writeStream struct {
	srv    *Server
	stream kvdv1.KV_WriteServer
	ctx    context.Context

	// Do not call Raft while holding mu. That could deadlock, because Raft holds its own lock when
	// it calls writeStream.complete, which acquires mu.
	mu struct {
		sync.Mutex
		open    map[uint64]*streamedWrite // the writes in flight, by ID
		results []*kvdv1.WriteResult      // not yet sent
		ended   bool                      // the stream accepts no more writes
		err     error                     // the stream's status, set when it ends

		// timer runs writeStream.expire at the time in the expiry field, which is no later than the
		// earliest deadline of a write that waits for Raft.
		timer  *time.Timer
		expiry time.Time // zero if the timer is not running
	}
	sendable sync.Cond // signaled when a result is added or the stream ends
	taken    sync.Cond // signaled when the results are taken for sending
}

// streamedWrite is a write in flight.
type streamedWrite struct {
	result   kvdv1.WriteResult
	start    time.Time
	deadline time.Time // zero if there is none

	// Guarded by writeStream.mu.
	proposal *raft.Proposal // set from its submission until the write is done
	done     bool
}

// Write serves a stream of writes. On shutdown or under memory pressure, the stream ends with
// REASON_NOT_READY after the result of every executed write has been sent, so a write without a
// result had no effect.
func (s kvService) Write(stream kvdv1.KV_WriteServer) error {
	// A client that knows no leader tries every node. If a cache node accepted the stream and then
	// stopped, the client could not tell that its writes had no effect.
	if s.cfg.IsCacheNode {
		return errNoReplicas
	}
	overload := s.cfg.Limiter.Overload()
	// Send the response header right away, so that the client can distinguish a stream that never
	// started from one that broke later.
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	w := &writeStream{srv: s.Server, stream: stream, ctx: stream.Context()}
	w.mu.open = map[uint64]*streamedWrite{}
	w.sendable.L, w.taken.L = &w.mu, &w.mu
	w.mu.timer = time.AfterFunc(time.Hour, w.expire)
	defer w.mu.timer.Stop()
	defer context.AfterFunc(w.ctx, w.expire)()
	s.cfg.Life.Go(func(context.Context) { w.end(w.receive()) })
	s.cfg.Life.Go(func(context.Context) {
		select {
		case <-w.ctx.Done():
			w.end(context.Cause(w.ctx)) // the client left or its token became invalid
		case <-s.cfg.Life.Stopping():
			w.end(rpcerr.ErrShuttingDown)
		case <-overload.Done():
			w.end(rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 250*time.Millisecond,
				"node is low on memory; retry later"))
		}
	})
	for {
		results, err := w.takeResults()
		if len(results) == 0 {
			return err // returning ends the stream, which unblocks w.receive
		}
		// If Send fails, the stream is broken. The goroutine that runs w.receive then fails too and
		// ends the stream, so the error can be ignored.
		_ = stream.Send(&kvdv1.WriteResults{Results: results})
	}
}

// receive reads write requests from the stream and starts each one, until the client is done
// sending or an error ends the stream.
func (w *writeStream) receive() error {
	var frames []*kvdv1.WriteFrame
	decode := protoalias.FieldFunc(func(number protowire.Number, b []byte) error {
		if number != framesField {
			return nil
		}
		if len(frames) == MaxStreamWrites {
			return errors.New("too many writes in one message")
		}
		frames = append(frames, &kvdv1.WriteFrame{})
		return protoalias.Unmarshal(b, frames[len(frames)-1])
	})
	for {
		switch err := w.stream.RecvMsg(decode); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case len(frames) == 0:
			return status.Error(codes.Unimplemented, "message contains no write in a known format; upgrade the client")
		}
		if err := w.startAll(frames); err != nil {
			return err
		}
		clear(frames)
		frames = frames[:0]
		// Stop reading from a client that does not read its results.
		w.mu.Lock()
		for len(w.mu.results) >= MaxStreamWrites {
			w.taken.Wait()
		}
		w.mu.Unlock()
	}
}

// startAll starts all the writes that arrived in one stream message.
func (w *writeStream) startAll(frames []*kvdv1.WriteFrame) (err error) {
	var batch raft.Batch
	writes := make([]*streamedWrite, len(frames))
	proposals := make([]*raft.Proposal, len(frames))
	now := time.Now()
	p := w.srv.cfg.Auth.WithLatestGrants(auth.FromContext(w.ctx))
	for i, frame := range frames {
		sw := &streamedWrite{start: now}
		writes[i] = sw
		sw.result.Id = frame.GetId()
		if ms := frame.GetTimeoutMs(); ms > 0 {
			sw.deadline = now.Add(time.Duration(ms) * time.Millisecond)
		}
		var full bool
		if full, err = w.register(sw); err != nil {
			break
		} else if full {
			w.complete(sw, nil, errStreamFull)
		} else {
			proposals[i] = w.start(sw, p, frame, &batch)
		}
	}
	batch.Submit()
	w.mu.Lock()
	for i, proposal := range proposals {
		if sw := writes[i]; proposal != nil && !sw.done {
			sw.proposal = proposal
			w.expireAtLocked(sw.deadline)
		}
	}
	w.mu.Unlock()
	if w.ctx.Err() != nil {
		// When the stream is canceled, w.expire runs once to stop waiting for the stream's Raft
		// proposals. That may have happened before this function stored the new proposals in their
		// streamedWrites, so call w.expire again to cover them.
		w.expire()
	}
	return err
}

// register adds a write to the stream and reports whether the stream now has too many writes in
// flight. An invalid write ID is an error that ends the stream, because the client could not match
// a result to its request.
func (w *writeStream) register(sw *streamedWrite) (full bool, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	id := sw.result.GetId()
	switch {
	case w.mu.ended:
		return false, errStreamEnded
	case id == 0:
		return false, rpcerr.Invalid("write ID must not be zero")
	case w.mu.open[id] != nil:
		return false, rpcerr.Invalid("write ID %d is already in flight on this stream", id)
	}
	w.mu.open[id] = sw
	return len(w.mu.open) > MaxStreamWrites, nil
}

var (
	// errStreamEnded never reaches a client, because the stream's final gRPC status has already
	// been set.
	errStreamEnded = errors.New("write stream has ended")
	errEmptyFrame  = rpcerr.Invalid("write frame contains no write")
	errStreamFull  = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 20*time.Millisecond,
		"stream has reached its limit of %d writes in flight; wait for results", MaxStreamWrites)
	errNoReplicas = rpcerr.New(kvdv1.ErrorDetail_REASON_NO_REPLICA,
		"a cache node has no replica of any shard, so writes need a server")
)

// start begins one streamed write, with the same semantics as the unary RPC. It
// returns the proposal that it added to the Raft batch, or nil if it added none.
func (w *writeStream) start(
	sw *streamedWrite, p auth.Principal, frame *kvdv1.WriteFrame, batch *raft.Batch,
) *raft.Proposal {
	life := w.srv.cfg.Life
	if !life.Requests.Enter() {
		w.complete(sw, nil, rpcerr.ErrShuttingDown)
		return nil
	}
	done := func(resp *kvdv1.WriteResponse, err error) {
		w.complete(sw, resp, err)
		life.Requests.Leave()
	}
	if w.mayBlock(p, frame) {
		life.Go(func(context.Context) {
			var resp *kvdv1.WriteResponse
			err := w.srv.recoverPanic(kvdv1.KV_Write_FullMethodName, func() (err error) {
				resp, err = w.execute(p, frame, sw.deadline)
				return err
			})
			done(resp, err)
		})
		return nil
	}
	var proposal *raft.Proposal
	var err error
	switch op := frame.GetOp().(type) {
	case *kvdv1.WriteFrame_Put:
		proposal, err = w.srv.backend().KV.StartPut(w.ctx, p, op.Put, batch, done)
		w.srv.auditDenial(w.ctx, p, kvdv1.KV_Put_FullMethodName, op.Put, err)
	case *kvdv1.WriteFrame_Delete:
		proposal, err = w.srv.backend().KV.StartDelete(w.ctx, p, op.Delete, batch, done)
		w.srv.auditDenial(w.ctx, p, kvdv1.KV_Delete_FullMethodName, op.Delete, err)
	case *kvdv1.WriteFrame_Batch:
		proposal, err = w.srv.backend().KV.StartBatch(w.ctx, p, op.Batch, batch, done)
		w.srv.auditDenial(w.ctx, p, kvdv1.KV_WriteBatch_FullMethodName, op.Batch, err)
	default:
		err = errEmptyFrame
	}
	if err != nil {
		done(nil, err)
	}
	return proposal
}

// mayBlock reports whether a write may have to wait for its namespace or a grant to become known, for a
// storage quota, for uploads to the origin or for a listing. It then needs its own goroutine, or it would block
// the stream.
func (w *writeStream) mayBlock(p auth.Principal, frame *kvdv1.WriteFrame) bool {
	if frame.GetDeletePage() != nil {
		return true
	}
	put := cmp.Or(frame.GetPut(), frame.GetBatch().GetPut())
	del := cmp.Or(frame.GetDelete(), frame.GetBatch().GetDelete())
	ns := w.srv.backend().Meta.Namespaces.ByID(cmp.Or(put.GetNamespaceId(), del.GetNamespaceId()))
	if ns == nil || !p.Allows(meta.RightWrite, ns) {
		return true
	}
	return ns.GetOrigin() != "" || (put != nil && ns.GetStorageQuotaBytes() != 0 && !ns.GetEvict())
}

// execute performs one write and waits for it.
func (w *writeStream) execute(
	p auth.Principal, frame *kvdv1.WriteFrame, deadline time.Time,
) (*kvdv1.WriteResponse, error) {
	ctx := w.ctx
	if !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	var (
		method string
		req    any
		resp   *kvdv1.WriteResponse
		err    error
	)
	switch op := frame.GetOp().(type) {
	case *kvdv1.WriteFrame_Put:
		method, req = kvdv1.KV_Put_FullMethodName, op.Put
		resp, err = w.srv.backend().KV.Put(ctx, p, op.Put)
	case *kvdv1.WriteFrame_Delete:
		method, req = kvdv1.KV_Delete_FullMethodName, op.Delete
		resp, err = w.srv.backend().KV.Delete(ctx, p, op.Delete)
	case *kvdv1.WriteFrame_Batch:
		method, req = kvdv1.KV_WriteBatch_FullMethodName, op.Batch
		resp, err = w.srv.backend().KV.WriteBatch(ctx, p, op.Batch)
	case *kvdv1.WriteFrame_DeletePage:
		method, req = kvdv1.KV_DeletePage_FullMethodName, op.DeletePage
		resp, err = w.srv.backend().KV.DeletePage(ctx, p, op.DeletePage)
	default:
		return nil, errEmptyFrame
	}
	err = w.srv.cfg.Auth.RecheckDenial(ctx, p, err)
	w.srv.auditDenial(ctx, p, method, req, err)
	return resp, err
}

// complete queues the result of a write. It does not block.
func (w *writeStream) complete(sw *streamedWrite, resp *kvdv1.WriteResponse, err error) {
	w.srv.record(w.ctx, kvdv1.KV_Write_FullMethodName, sw.start, err)
	r := &sw.result
	r.Response = resp
	if err != nil {
		st := status.Convert(err)
		r.Code = uint32(st.Code())
		r.Message = st.Message()
		r.Detail = rpcerr.DetailOf(err)
	}
	w.mu.Lock()
	sw.proposal, sw.done = nil, true
	w.mu.results = append(w.mu.results, r)
	w.mu.Unlock()
	w.sendable.Signal()
}

// takeResults waits for write results and dequeues them. It frees their write IDs, because the
// client may reuse an ID as soon as it sees the result. Once the stream has ended and no write is
// in flight, it returns only the stream's final status.
func (w *writeStream) takeResults() ([]*kvdv1.WriteResult, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.mu.results) == 0 {
		if w.mu.ended && len(w.mu.open) == 0 {
			return nil, w.mu.err
		}
		w.sendable.Wait()
	}
	if len(w.mu.results) < len(w.mu.open) {
		// Yield so that other writes from the same Raft commit can finish. Their results are then
		// sent in one message.
		w.mu.Unlock()
		runtime.Gosched()
		w.mu.Lock()
	}
	results := w.mu.results
	w.mu.results = nil
	for _, r := range results {
		delete(w.mu.open, r.GetId())
	}
	w.taken.Signal()
	return results, nil
}

// expireAtLocked sets the timer so that w.expire runs no later than the given deadline. It does
// nothing if the deadline is zero.
func (w *writeStream) expireAtLocked(deadline time.Time) {
	if !deadline.IsZero() && (w.mu.expiry.IsZero() || deadline.Before(w.mu.expiry)) {
		w.mu.expiry = deadline
		w.mu.timer.Reset(time.Until(deadline))
	}
}

// expire stops waiting for the Raft proposals that are past their deadline, or for all proposals if
// the stream was canceled.
func (w *writeStream) expire() {
	var expired []*raft.Proposal
	now, canceled := time.Now(), w.ctx.Err()
	w.mu.Lock()
	w.mu.expiry = time.Time{}
	for _, sw := range w.mu.open {
		switch {
		case sw.proposal == nil:
		case canceled != nil || (!sw.deadline.IsZero() && !now.Before(sw.deadline)):
			expired = append(expired, sw.proposal)
		default:
			w.expireAtLocked(sw.deadline)
		}
	}
	w.mu.Unlock()
	for _, p := range expired {
		p.Abandon(cmp.Or(canceled, context.DeadlineExceeded))
	}
}

// end stops accepting writes. The first caller's err becomes the stream's status.
func (w *writeStream) end(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.mu.ended {
		w.mu.ended, w.mu.err = true, err
		w.sendable.Signal()
	}
}
