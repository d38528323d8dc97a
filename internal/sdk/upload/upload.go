// Package upload builds the manifests of large values. A manifest lists the chunks that hold a
// value's bytes. An upload stores new bytes as chunks, concurrently and in bounded memory, and
// takes references to the chunks of existing values. The caller commits the resulting manifest.
//
// In a writable cache namespace, chunks are stored in pieces, which are files on two nodes
// (pieces.go). In other namespaces, each chunk is a key that Raft replicates (replicated.go). The
// server's package checkpoint traces a write from here to the bucket.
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
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minChunkCost is the least number of bytes that a chunk counts for in the congestion window,
	// so that the window also limits the number of small chunks in flight.
	minChunkCost = 32 << 10
	// fanOut is the number of shards that one operation contacts at a time.
	fanOut = 16
	// abortTimeout limits the request that aborts an upload. It is short, because the server
	// discards the upload anyway once its TTL expires.
	abortTimeout = time.Second
)

var (
	// ErrExpired means that the cluster discarded an upload because the client did not renew it
	// within its TTL.
	ErrExpired = fmt.Errorf("%w: the upload expired because the client did not renew it in time; write the value again",
		kvd.ErrUnavailable)
	// ErrIncomplete means that a piece of an upload was lost before the commit.
	ErrIncomplete = fmt.Errorf("%w: all nodes that had a piece of the value lost it before the commit; write it again",
		kvd.ErrUnavailable)
)

// An RPC makes one attempt at a request. Its error must come from conn.FromRPC, so that the caller
// can tell whether to retry.
type RPC = func(context.Context, *conn.Remote) error

// An Uploader starts uploads in one namespace. It is safe for concurrent use.
type Uploader struct {
	Namespace   uint32
	DirectoryOf func(key []byte) []byte // see session.Namespace
	Timeline    *kvdv1.Timeline
	MaxInline   int // the cluster's limit in bytes on an inline value, and so on a chunk
	// Window limits the bytes of chunks in flight. Beyond those, each upload holds only the one
	// buffer that it is filling.
	Window  *write.Window
	ShardOf func(key []byte) uint32
	// CallLeader delivers a request to a shard's leader, within CallTimeout if ctx has no deadline.
	CallLeader  func(ctx context.Context, shard uint32, rpc RPC) error
	CallTimeout time.Duration

	holders holders // nil if the Uploader cannot write to cache namespaces
	slow    slowHolders
}

// Close frees the memory that the Uploader shares with the nodes on its host, as soon as all
// uploads have ended.
func (up *Uploader) Close() { up.holders.close() }

// A sink stores the chunks of one upload. It reports a failure by ending the upload.
type sink interface {
	// newBuffer returns an empty buffer for one or more chunks from the given index on.
	newBuffer(first int64) *buffer
	// store takes over a buffer, and stores its chunks in the background. last is a hint that no
	// more will follow. It passes the outcome to release once it has freed the buffer.
	store(first int64, b *buffer, last bool, release func(error))
	// drain waits until the chunks are durable, or the upload has ended.
	drain()
}

// NewUploader returns an Uploader that uses a client's sessions.
func NewUploader(cluster *session.Cluster, window *write.Window) *Uploader {
	return &Uploader{
		Namespace:   cluster.Namespace().ID,
		DirectoryOf: cluster.Namespace().DirectoryOf,
		Timeline:    cluster.Namespace().Timeline,
		MaxInline:   cluster.Namespace().MaxValue,
		CallTimeout: cluster.Config().CallTimeout,
		Window:      window,
		holders:     &clusterHolders{cluster: cluster, loan: loan{windowBytes: cluster.Config().Machine.SaveBytes()}},
		ShardOf: func(key []byte) uint32 {
			_, shard := cluster.Namespace().HashKey(key)
			return shard.ID
		},
		CallLeader: func(ctx context.Context, shard uint32, rpc RPC) error {
			// The call is marked as bulk, because even a small request may have to wait behind
			// chunks on the connection.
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
	partOf []byte // the ID of the multipart upload that this is a part of, or nil
	ttl    time.Duration

	ctx   context.Context // canceled when the upload ends; its cause is the first error
	fail  context.CancelCauseFunc
	tasks sync.WaitGroup // counts the sink's goroutines
	sink  sink

	own     layout.Manifest // describes the chunks sent so far
	hash    *xxh3.Hasher    // the running hash of the bytes written so far
	pending *buffer         // the chunks being filled, or nil

	reserved int64 // how many bytes of chunks the upload may store
	refusal  error // the error with which the cluster refused to reserve more room

	// The value consists of extents, followed by the written bytes that no extent covers yet.
	extents    []layout.Extent
	covered    int64 // the number of written bytes that extents cover
	sharedSize int64 // the number of bytes in extents that Share has added
	rewound    int64 // the number of bytes that were written before the last Rewind
	referenced map[layout.ValueID]bool
	whole      layout.Manifest // the last value that was shared in full
}

// Begin opens an upload for a stored key, and renews the upload's TTL in the background. It returns
// a *kvd.ConflictError if the condition, which may be nil, has already failed. The caller must
// call Close or Abort.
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
	if layout.IsWriteBackKey(req.GetKey()) {
		u.reserved = resp.GetReservedBytes()
	}
	u.ctx, u.fail = context.WithCancelCause(ctx)
	if u.own.ID.InPieces() {
		u.sink = newPieceSink(u)
	} else {
		u.sink = newReplicatedSink(u)
	}
	go u.renew()
	return u, nil
}

func (up *Uploader) begin(ctx context.Context, req *kvdv1.BeginUploadRequest) (*kvdv1.UploadResponse, error) {
	if layout.IsWriteBackKey(req.GetKey()) {
		req.Directory = up.DirectoryOf(layout.WriteBackName(req.GetKey()))
	}
	req.Timeline = up.Timeline
	resp, err := call(ctx, up, up.ShardOf(req.GetKey()), kvdv1.UploadsClient.Begin, req)
	switch {
	case err != nil:
		return nil, err
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return nil, &kvd.ConflictError{Current: resp.GetVersion()}
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return nil, kvd.ErrNoSuchUpload
	case len(resp.GetId()) != len(layout.ValueID{}) || resp.GetTtlMs() == 0:
		return nil, fmt.Errorf("%w: node returned no upload ID or deadline", kvd.ErrIncompatible)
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

// retryTimeout returns how long to retry one request of the upload. A failed request fails the whole
// upload, so the limit is the upload's full TTL. It is never below CallTimeout, because a short TTL
// is renewed in the background and so is no reason to give up early.
func (u *Upload) retryTimeout() time.Duration { return max(u.ttl, u.up.CallTimeout) }

// renew extends the upload's TTL periodically until the upload ends.
func (u *Upload) renew() {
	for syncutil.Sleep(u.ctx, u.ttl/4) {
		resp, err := call(u.ctx, u.up, u.own.ID.Shard(), kvdv1.UploadsClient.Renew, u.target)
		if errors.Is(err, kvd.ErrClosed) {
			u.fail(err)
		} else if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED {
			u.fail(ErrExpired)
		}
	}
}

// reserve waits until the upload may store size bytes of chunks. The chunks of a write-back key count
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
	if errors.Is(err, kvd.ErrDirtyLimit) {
		u.refusal = err
	}
	u.reserved = resp.GetReservedBytes()
	return err
}

// Write implements io.Writer. It blocks while the window is full or the namespace has no room.
func (u *Upload) Write(p []byte) (n int, err error) {
	for n < len(p) && u.ctx.Err() == nil {
		if u.pending == nil {
			u.pending = u.sink.newBuffer(u.own.Chunks())
		}
		b := u.pending
		// At most one chunk is copied and then hashed at a time, so that the data is still in the
		// CPU's cache for the hash.
		part := p[n:][:min(len(p)-n, cap(b.data)-len(b.data), u.own.ChunkSize)]
		b.append(part)
		_, _ = u.hash.Write(part) // a hash's Write never fails
		n += len(part)
		if len(b.data) == cap(b.data) {
			u.flush(false)
		}
	}
	return n, u.err()
}

// err returns the reason why the upload has ended, or nil.
func (u *Upload) err() error {
	// A refusal to reserve room explains more than the deadline that ended the wait for room.
	if u.refusal != nil {
		return u.refusal
	}
	err := context.Cause(u.ctx)
	if errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, kvd.ErrUnavailable) {
		return fmt.Errorf("%w: %w", kvd.ErrUnavailable, err)
	}
	return err
}

// flush sends the buffered chunks to the cluster in the background.
func (u *Upload) flush(last bool) {
	b := u.pending
	first := u.own.Chunks()
	u.pending = nil
	u.own.Size += int64(len(b.data))
	if err := u.reserve(u.own.Size); err != nil {
		u.fail(err)
		b.free()
		return
	}
	release, ok := u.up.Window.Acquire(u.ctx, max(len(b.data), minChunkCost))
	if !ok {
		b.free()
		// Acquire fails only once the upload has ended, and u.err reports why.
		return
	}
	u.sink.store(first, b, last, release)
}

// written returns the number of bytes that the upload has stored or buffered.
func (u *Upload) written() int64 {
	if u.pending == nil {
		return u.own.Size
	}
	return u.own.Size + int64(len(u.pending.data))
}

// Size returns the length of the value so far.
func (u *Upload) Size() int64 { return u.written() - u.rewound + u.sharedSize }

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

// Rewind empties the value, and returns a manifest of its previous contents. The manifest can be
// read, and passed to Share, for as long as the upload is open.
func (u *Upload) Rewind() (layout.Manifest, error) {
	u.coverWritten()
	if b := u.pending; b != nil {
		// The partial chunk is padded with zeros, because more chunks may follow and only the last
		// chunk of an upload may be short.
		end := (len(b.data) + u.own.ChunkSize - 1) / u.own.ChunkSize * u.own.ChunkSize
		clear(b.data[len(b.data):end])
		b.data = b.data[:end]
	}
	m, err := u.drain()
	u.extents = nil
	u.covered = u.own.Size
	u.rewound = u.own.Size
	u.sharedSize = 0
	u.whole = layout.Manifest{}
	// An upload needs no reference to share its own chunks.
	u.referenced[u.own.ID] = true
	return m, err
}

// drain waits until every chunk is durable and returns the manifest of u.extents.
func (u *Upload) drain() (layout.Manifest, error) {
	if u.pending != nil {
		u.flush(true)
	}
	u.sink.drain()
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
	u.tasks.Wait()
	if u.pending != nil {
		u.own.Size = u.written()
		u.pending.free()
		u.pending = nil
	}
}

// Abort closes the upload and asks the server to discard its chunks, ignoring errors. It does not
// undo a commit.
func (u *Upload) Abort() {
	u.Close()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(u.ctx), abortTimeout)
	defer cancel()
	_, _ = call(ctx, u.up, u.own.ID.Shard(), kvdv1.UploadsClient.Abort, u.target)
}
