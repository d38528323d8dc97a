// Package upload splits a stream into chunks and stores them concurrently, in bounded memory. The
// caller commits the resulting manifest.
package upload

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// window is the number of chunks in flight.
	window = 12
	// abortTimeout is short because the server discards the upload anyway once its TTL expires.
	abortTimeout = time.Second
)

// ErrExpired means that the cluster discarded an upload because the client did not renew it within
// its TTL.
var ErrExpired = fmt.Errorf("%w: the upload expired because the client did not renew it in time; write the value again", conn.ErrUnavailable)

// ConflictError means that the write's IfAbsent or IfVersion precondition had already failed when
// the upload began.
type ConflictError struct{ Version, Applied uint64 }

func (e *ConflictError) Error() string {
	return fmt.Sprintf("conflict: the key has version %d", e.Version)
}

// RPC makes one attempt at a request and returns a classified error.
type RPC = func(context.Context, *conn.Remote) error

// Caller retries rpc until it reaches the leader of key's shard. It applies a default timeout if
// ctx has no deadline.
type Caller func(ctx context.Context, key []byte, rpc RPC) error

var buffers = sync.Pool{New: func() any { return new([layout.ChunkSize]byte) }}

// Upload stores one large value as a sequence of chunks. It is not safe for concurrent use.
type Upload struct {
	caller Caller
	target *kvdv1.UploadRequest
	ttl    time.Duration

	ctx   context.Context // canceled when the upload ends; its cause is the first error
	fail  context.CancelCauseFunc
	slots chan struct{} // one element per chunk in flight
	puts  sync.WaitGroup

	manifest layout.Manifest // covers the chunks sent so far
	hash     *xxh3.Hasher
	pending  []byte // the chunk being filled; taken from the buffer pool
}

// Begin opens an upload whose chunks have at most maxChunk bytes, and renews the upload's TTL in
// the background. The caller must call Close or Abort.
func Begin(ctx context.Context, caller Caller, req *kvdv1.BeginUploadRequest, maxChunk int) (*Upload, error) {
	u := &Upload{caller: caller, slots: make(chan struct{}, window), hash: xxh3.New()}
	resp, err := call(ctx, caller, req.GetKey(), kvdv1.UploadsClient.Begin, req)
	switch {
	case err != nil:
		return nil, err
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return nil, &ConflictError{resp.GetVersion(), resp.GetApplied()}
	case len(resp.GetId()) != len(layout.ValueID{}) || resp.GetTtlMs() == 0:
		return nil, fmt.Errorf("%w: node returned no upload ID or deadline", conn.ErrIncompatible)
	}
	u.target = &kvdv1.UploadRequest{NamespaceId: req.GetNamespaceId(), Key: req.GetKey(), Id: resp.GetId()}
	u.ttl = time.Duration(resp.GetTtlMs()) * time.Millisecond
	u.manifest = layout.Manifest{ID: layout.ValueID(resp.GetId()), ChunkSize: min(maxChunk, layout.ChunkSize)}
	u.ctx, u.fail = context.WithCancelCause(ctx)
	go u.renew()
	return u, nil
}

// call invokes a method of the Uploads service. All of its methods are idempotent, so a request is
// retried even if it may already have taken effect.
func call[Req, Resp any](
	ctx context.Context, caller Caller, key []byte,
	method func(kvdv1.UploadsClient, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) (resp Resp, err error) {
	err = caller(ctx, key, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = method(r.Uploads, ctx, req)
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	return resp, err
}

func (u *Upload) renew() {
	for syncutil.Sleep(u.ctx, u.ttl/4) {
		resp, err := call(u.ctx, u.caller, u.target.Key, kvdv1.UploadsClient.Renew, u.target)
		if errors.Is(err, conn.ErrClosed) {
			u.fail(err)
		} else if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED {
			u.fail(ErrExpired)
		}
	}
}

// Write implements io.Writer. It blocks while the maximum number of chunks is in flight.
func (u *Upload) Write(p []byte) (n int, err error) {
	for n < len(p) && u.ctx.Err() == nil {
		if u.pending == nil {
			u.pending = buffers.Get().(*[layout.ChunkSize]byte)[:0]
		}
		take := min(len(p)-n, u.manifest.ChunkSize-len(u.pending))
		u.pending = append(u.pending, p[n:n+take]...)
		n += take
		if len(u.pending) == u.manifest.ChunkSize {
			u.flush()
		}
	}
	return n, u.err()
}

// err returns the reason why the upload has ended, or nil.
func (u *Upload) err() error {
	err := context.Cause(u.ctx)
	if errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, conn.ErrUnavailable) {
		return fmt.Errorf("%w: %w", conn.ErrUnavailable, err)
	}
	return err
}

// flush sends the buffered chunk to the cluster in the background.
func (u *Upload) flush() {
	data, index := u.pending, u.manifest.Chunks()
	u.pending = nil
	u.manifest.Size += int64(len(data))
	_, _ = u.hash.Write(data) // never fails
	u.slots <- struct{}{}
	u.puts.Go(func() {
		if err := u.putChunk(index, data); err != nil {
			u.fail(err)
		}
		buffers.Put((*[layout.ChunkSize]byte)(data[:layout.ChunkSize]))
		<-u.slots
	})
}

func (u *Upload) putChunk(index int64, data []byte) error {
	// The whole upload fails if one chunk does, so keep retrying for the upload's full TTL.
	ctx, cancel := context.WithTimeout(u.ctx, u.ttl)
	defer cancel()
	req := &kvdv1.PutChunkRequest{NamespaceId: u.target.NamespaceId, Id: u.target.Id, Index: index, Data: data}
	resp, err := call(ctx, u.caller, layout.ChunkKey(u.manifest.ID, index), kvdv1.UploadsClient.PutChunk, req)
	if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return fmt.Errorf("%w: chunk %d already exists with different contents", conn.ErrCorrupt, index)
	}
	return err
}

// Finish waits until every chunk is durable and returns the manifest to commit.
func (u *Upload) Finish() (layout.Manifest, error) {
	if u.pending != nil {
		u.flush()
	}
	u.puts.Wait()
	u.manifest.Digest = u.hash.Sum128().Bytes()
	return u.manifest, u.err()
}

// Close cancels any chunk writes in flight and stops renewing the upload's TTL.
func (u *Upload) Close() {
	u.fail(nil)
	u.puts.Wait()
}

// Abort closes the upload and asks the server to discard its chunks, ignoring errors. It does not
// undo a commit.
func (u *Upload) Abort() {
	u.Close()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(u.ctx), abortTimeout)
	defer cancel()
	_, _ = call(ctx, u.caller, u.target.Key, kvdv1.UploadsClient.Abort, u.target)
}
