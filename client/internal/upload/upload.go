// Package upload builds the manifests of large values. It stores new bytes as chunks, concurrently
// and in bounded memory, and takes references to the chunks of existing values. The caller commits
// the resulting manifest.
package upload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/client/internal/write"
	"github.com/kvd-io/kvd/internal/protoalias"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minChunkCost is the least that a chunk takes of the window, which limits their number too.
	minChunkCost = 32 << 10
	// fanOut is the number of shards that one operation contacts at a time.
	fanOut = 16
	// abortTimeout is short because the server discards the upload anyway once its TTL expires.
	abortTimeout = time.Second
)

var (
	// ErrExpired means that the cluster discarded an upload because the client did not renew it
	// within its TTL.
	ErrExpired = fmt.Errorf("%w: the upload expired because the client did not renew it in time; write the value again",
		conn.ErrUnavailable)
	// ErrIncomplete means that a piece of an upload was lost before the commit.
	ErrIncomplete = fmt.Errorf("%w: all nodes that had a piece of the value lost it before the commit; write it again",
		conn.ErrUnavailable)
	// ErrTooManyExtents means that a value does not fit in a manifest.
	ErrTooManyExtents = fmt.Errorf(
		"%w: the value would consist of more than %d extents; read it and write it again to join them",
		conn.ErrInvalid, layout.MaxExtents)
)

// RPC makes one attempt at a request and returns a classified error.
type RPC = func(context.Context, *conn.Remote) error

// An Uploader starts uploads in one namespace. It is safe for concurrent use.
type Uploader struct {
	Namespace uint32
	MaxInline int // the cluster's limit on a record, which also limits a chunk
	// Window limits the chunks in flight. Uploads hold no other memory than that, and one chunk each.
	Window  *write.Window
	ShardOf func(key []byte) uint32
	// CallLeader delivers a request to a shard's leader, within CallTimeout if ctx has no deadline.
	CallLeader  func(ctx context.Context, shard uint32, rpc RPC) error
	CallTimeout time.Duration
}

// NewUploader returns an Uploader that uses a client's sessions.
func NewUploader(cluster *session.Cluster, window *write.Window) *Uploader {
	return &Uploader{
		Namespace:   cluster.Namespace().ID,
		MaxInline:   cluster.Namespace().MaxValue,
		CallTimeout: cluster.Config().CallTimeout,
		Window:      window,
		ShardOf: func(key []byte) uint32 {
			_, shard := cluster.Namespace().HashKey(key)
			return shard.ID
		},
		CallLeader: func(ctx context.Context, shard uint32, rpc RPC) error {
			// Even a small request may have to wait behind chunks.
			call := session.LeaderCall{Cluster: cluster, Shard: cluster.Namespace().Shard(shard), Op: "upload", Bulk: true}
			return call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error { return rpc(ctx, r) })
		},
	}
}

// Upload builds one large value, or one part of a multipart upload. It is not safe for concurrent
// use.
type Upload struct {
	up     *Uploader
	target *kvdv1.UploadRequest
	partOf []byte // nil unless this is a part
	ttl    time.Duration

	ctx  context.Context // canceled when the upload ends; its cause is the first error
	fail context.CancelCauseFunc
	puts sync.WaitGroup

	own     layout.Manifest // covers the chunks sent so far
	hash    *xxh3.Hasher    // of those chunks
	pending []byte          // the chunk being filled; taken from the buffer pool

	reserved int64 // how many bytes of chunks the upload may store
	refusal  error // why it got no more

	// The value is extents, followed by the written bytes that they do not cover yet.
	extents    []layout.Extent
	covered    int64 // written bytes in extents
	sharedSize int64 // other bytes in extents
	rewound    int64 // written bytes that precede the last Rewind
	referenced map[layout.ValueID]bool
	whole      layout.Manifest // the last value that was shared in full
}

// Begin opens an upload for a stored key, and renews the upload's TTL in the background. It returns a
// *write.ConflictError if the condition, which may be nil, has already failed. The caller must call
// Close or Abort.
func (up *Uploader) Begin(ctx context.Context, key []byte, condition *kvdv1.Precondition) (*Upload, error) {
	return up.open(ctx, &kvdv1.BeginUploadRequest{NamespaceId: up.Namespace, Key: key, Precondition: condition})
}

func (up *Uploader) open(ctx context.Context, req *kvdv1.BeginUploadRequest) (*Upload, error) {
	resp, err := up.begin(ctx, req)
	if err != nil {
		return nil, err
	}
	chunkSize := min(cmp.Or(up.MaxInline, layout.ChunkSize), layout.ChunkSize)
	u := &Upload{
		up:         up,
		target:     &kvdv1.UploadRequest{NamespaceId: req.GetNamespaceId(), Key: req.GetKey(), Id: resp.GetId()},
		partOf:     req.GetPartOf(),
		ttl:        time.Duration(resp.GetTtlMs()) * time.Millisecond,
		own:        layout.Manifest{ID: layout.ValueID(resp.GetId()), ChunkSize: chunkSize},
		hash:       xxh3.New(),
		referenced: map[layout.ValueID]bool{},
	}
	u.reserved = math.MaxInt64
	if layout.IsWrittenKey(req.GetKey()) {
		u.reserved = resp.GetReservedBytes()
	}
	u.ctx, u.fail = context.WithCancelCause(ctx)
	go u.renew()
	return u, nil
}

func (up *Uploader) begin(ctx context.Context, req *kvdv1.BeginUploadRequest) (*kvdv1.UploadResponse, error) {
	resp, err := call(ctx, up, up.ShardOf(req.GetKey()), kvdv1.UploadsClient.Begin, req)
	switch {
	case err != nil:
		return nil, err
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return nil, &write.ConflictError{Current: resp.GetVersion()}
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return nil, ErrNoSuchUpload
	case len(resp.GetId()) != len(layout.ValueID{}) || resp.GetTtlMs() == 0:
		return nil, fmt.Errorf("%w: node returned no upload ID or deadline", conn.ErrIncompatible)
	}
	return resp, nil
}

// call invokes a method of the Uploads service. All of its methods are idempotent, so a request is
// retried even if it may already have taken effect.
func call[Req, Resp any](
	ctx context.Context, up *Uploader, shard uint32,
	method func(kvdv1.UploadsClient, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
	opts ...grpc.CallOption,
) (resp Resp, err error) {
	err = up.CallLeader(ctx, shard, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = method(r.Uploads, ctx, req, opts...)
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	return resp, err
}

func (u *Upload) renew() {
	for syncutil.Sleep(u.ctx, u.ttl/4) {
		resp, err := call(u.ctx, u.up, u.own.ID.Shard(), kvdv1.UploadsClient.Renew, u.target)
		if errors.Is(err, conn.ErrClosed) {
			u.fail(err)
		} else if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED {
			u.fail(ErrExpired)
		}
	}
}

// reserve waits until the upload may store size bytes of chunks. The chunks of a written key count
// toward its namespace's limits before they are committed.
func (u *Upload) reserve(size int64) error {
	if size <= u.reserved {
		return nil
	}
	req := proto.CloneOf(u.target)
	req.ReserveBytes = size
	resp, err := call(u.ctx, u.up, u.own.ID.Shard(), kvdv1.UploadsClient.Renew, req)
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED {
		return ErrExpired
	}
	if errors.Is(err, conn.ErrDirtyLimit) {
		u.refusal = err
	}
	u.reserved = resp.GetReservedBytes()
	return err
}

// Write implements io.Writer. It blocks while the window is full or the namespace has no room.
func (u *Upload) Write(p []byte) (n int, err error) {
	for n < len(p) && u.ctx.Err() == nil {
		if u.pending == nil {
			u.pending = (*protoalias.Buffers.Get(u.own.ChunkSize))[:0]
		}
		take := min(len(p)-n, u.own.ChunkSize-len(u.pending))
		u.pending = append(u.pending, p[n:n+take]...)
		n += take
		if len(u.pending) == u.own.ChunkSize {
			u.flush()
		}
	}
	return n, u.err()
}

// err returns the reason why the upload has ended, or nil.
func (u *Upload) err() error {
	if u.refusal != nil { // it says more than the deadline that ended the wait
		return u.refusal
	}
	err := context.Cause(u.ctx)
	if errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, conn.ErrUnavailable) {
		return fmt.Errorf("%w: %w", conn.ErrUnavailable, err)
	}
	return err
}

// flush sends the buffered chunk to the cluster in the background.
func (u *Upload) flush() {
	data, index := u.pending, u.own.Chunks()
	u.pending = nil
	u.own.Size += int64(len(data))
	if err := u.reserve(u.own.Size); err != nil {
		u.fail(err)
		return
	}
	_, _ = u.hash.Write(data) // never fails
	release, ok := u.up.Window.Acquire(u.ctx, max(len(data), minChunkCost))
	if !ok {
		return // the caller finds the cause in u.err
	}
	u.puts.Go(func() {
		chunk := mem.NewBuffer(&data, protoalias.Buffers)
		err := u.putChunk(index, chunk)
		if err != nil {
			u.fail(err)
		}
		chunk.Free()
		release(err)
	})
}

func (u *Upload) putChunk(index int64, chunk mem.Buffer) error {
	// The whole upload fails if one chunk does, so keep retrying for the upload's full TTL. A short
	// TTL is no reason to give up sooner than other calls, because the upload is renewed meanwhile.
	ctx, cancel := context.WithTimeout(u.ctx, max(u.ttl, u.up.CallTimeout))
	defer cancel()
	req := &kvdv1.PutChunkRequest{
		NamespaceId: u.target.NamespaceId,
		Id:          u.target.Id,
		Index:       index,
		Data:        chunk.ReadOnlyData(),
	}
	shard := u.up.ShardOf(layout.ChunkKey(u.own.ID, index))
	resp, err := call(ctx, u.up, shard, kvdv1.UploadsClient.PutChunk, req, grpc.ForceCodecV2(protoalias.Lend(chunk)))
	if err == nil && resp.GetOutcome() != kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return fmt.Errorf("%w: chunk %d already exists with different contents", conn.ErrCorrupt, index)
	}
	return err
}

// Size returns the length of the value so far.
func (u *Upload) Size() int64 { return u.own.Size + int64(len(u.pending)) - u.rewound + u.sharedSize }

// Finish waits until every chunk is durable and returns the manifest to commit.
func (u *Upload) Finish() (layout.Manifest, error) {
	u.coverWritten()
	m, err := u.drain()
	switch {
	case m.Size == u.own.Size && u.rewound == 0:
		m.Digest = u.hash.Sum128().Bytes()
	case m.Size == u.whole.Size:
		m.Digest = u.whole.Digest
	}
	return m, err
}

// Rewind empties the value, and returns a manifest of what it held. The manifest can be read, and
// passed to Share, for as long as the upload is open.
func (u *Upload) Rewind() (layout.Manifest, error) {
	u.coverWritten()
	if u.pending != nil {
		// Only the last chunk of an upload may be short, and more may follow.
		padding := u.pending[len(u.pending):u.own.ChunkSize]
		clear(padding)
		u.pending = u.pending[:u.own.ChunkSize]
	}
	m, err := u.drain()
	u.extents = nil
	u.covered = u.own.Size
	u.rewound = u.own.Size
	u.sharedSize = 0
	u.whole = layout.Manifest{}
	u.referenced[u.own.ID] = true // an upload keeps its own chunks
	return m, err
}

// drain waits until every chunk is durable and returns the manifest of u.extents.
func (u *Upload) drain() (layout.Manifest, error) {
	if u.pending != nil {
		u.flush()
	}
	u.puts.Wait()
	if err := u.err(); err != nil {
		return layout.Manifest{}, err
	}
	for i := range u.extents {
		if u.extents[i].ID == u.own.ID {
			u.extents[i].UploadSize = u.own.Size
		}
	}
	return compose(u.own.ID, u.extents)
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
	_, _ = call(ctx, u.up, u.own.ID.Shard(), kvdv1.UploadsClient.Abort, u.target)
}
