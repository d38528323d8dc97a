// Package blob writes large values to a cluster. A blob is the chunks that one write stores, and a
// manifest lists the ranges of blobs that form a value. A [Writer] stores new bytes in its own blob,
// concurrently and in bounded memory, and takes references to the blobs of existing values. The
// caller commits the resulting manifest. Until then the blob is open, and expires unless it is renewed.
//
// In a writable cache namespace, chunks are stored in pieces, which are files on two nodes
// (pieces.go). In other namespaces, each chunk is a key that Raft replicates (replicated.go).
// Bytes in shared memory need no copy (inplace.go). The server's package checkpoint traces a write
// from here to the bucket.
package blob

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

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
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
	// abortTimeout limits the request that aborts a blob. It is short, because the server
	// discards the blob anyway once its TTL expires.
	abortTimeout = time.Second
)

var (
	// ErrExpired means that the cluster discarded a blob because the client did not renew it
	// within its TTL.
	ErrExpired = fmt.Errorf("%w: the blob expired because the client did not renew it in time; write the value again",
		kvd.ErrUnavailable)
	// ErrIncomplete means that a piece of a blob was lost before the commit.
	ErrIncomplete = fmt.Errorf("%w: all nodes that had a piece of the value lost it before the commit; write it again",
		kvd.ErrUnavailable)
)

// An RPC makes one attempt at a request. Its error must come from conn.FromRPC, so that the caller
// can tell whether to retry.
type RPC = func(context.Context, *conn.Remote) error

// A Client writes blobs in one namespace. It is safe for concurrent use.
type Client struct {
	Namespace   uint32
	DirectoryOf func(key []byte) []byte // see session.Namespace
	Timeline    *kvdv1.Timeline
	MaxInline   int // the cluster's limit in bytes on an inline value, and so on a chunk
	// Window limits the bytes of chunks in flight. Beyond those, each Writer holds only the one
	// buffer that it is filling.
	Window  *write.Window
	ShardOf func(key []byte) uint32
	// CallLeader delivers a request to a shard's leader, within CallTimeout if ctx has no deadline.
	CallLeader  func(ctx context.Context, shard uint32, rpc RPC) error
	CallTimeout time.Duration
	ChunkGrace  time.Duration // see session.Namespace

	holders holders // nil if the Client cannot write to cache namespaces
	slow    slowHolders
}

// A sink stores the chunks of one blob. It reports a failure by ending the Writer.
type sink interface {
	// newBuffer returns an empty buffer for one or more chunks from the given index on.
	newBuffer(first int64) *buffer
	// store takes over a buffer, and stores its chunks in the background. last is a hint that no
	// more will follow. It passes the outcome to release once it has freed the buffer.
	store(first int64, b *buffer, last bool, release func(error))
	// drain waits until the chunks are durable, or the Writer has ended.
	drain()
}

// NewClient returns a Client that uses the sessions of cluster.
func NewClient(cluster *session.Cluster, window *write.Window) *Client {
	return &Client{
		Namespace:   cluster.Namespace().ID,
		DirectoryOf: cluster.Namespace().DirectoryOf,
		Timeline:    cluster.Namespace().Timeline,
		MaxInline:   cluster.Namespace().MaxValue,
		CallTimeout: cluster.Config().CallTimeout,
		ChunkGrace:  cluster.Namespace().ChunkGrace,
		Window:      window,
		holders:     &clusterHolders{cluster: cluster},
		ShardOf: func(key []byte) uint32 {
			_, shard := cluster.Namespace().HashKey(key)
			return shard.ID
		},
		CallLeader: func(ctx context.Context, shard uint32, rpc RPC) error {
			// The call is marked as bulk, because even a small request may have to wait behind
			// chunks on the connection.
			call := session.LeaderCall{Cluster: cluster, Shard: cluster.Namespace().Shard(shard), Op: "write", Bulk: true}
			return call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error { return rpc(ctx, r) })
		},
	}
}

// Writer builds one large value, or one part of a multipart blob. It is not safe for concurrent
// use.
type Writer struct {
	client *Client
	target *kvdv1.BlobRequest
	partOf []byte // the ID of the multipart blob that this is a part of, or nil
	ttl    time.Duration

	ctx   context.Context // canceled when the Writer ends; its cause is the first error
	fail  context.CancelCauseFunc
	tasks sync.WaitGroup // counts the sink's goroutines
	sink  sink

	own     layout.Manifest // describes the chunks sent so far
	hash    *xxh3.Hasher    // the running hash of the bytes written so far
	pending *buffer         // the chunks being filled, or nil

	reserved int64 // how many bytes of chunks the blob may store
	refusal  error // the error with which the cluster refused to reserve more room

	// The value consists of extents, followed by the written bytes that no extent covers yet.
	extents    []layout.Extent
	covered    int64 // the number of written bytes that extents cover
	sharedSize int64 // the number of bytes in extents that Share has added
	rewound    int64 // the number of bytes that were written before the last Rewind
	referenced map[layout.ValueID]bool
	whole      layout.Manifest // the last value that was shared in full
}

// Begin opens a blob for a stored key, and renews the blob's TTL in the background. It returns
// a *kvd.ConflictError if the condition, which may be nil, has already failed. The caller must
// call Close or Abort.
func (c *Client) Begin(ctx context.Context, key []byte, condition *kvdv1.Precondition) (*Writer, error) {
	return c.open(ctx, &kvdv1.BeginBlobRequest{NamespaceId: c.Namespace, Key: key, Precondition: condition})
}

func (c *Client) open(ctx context.Context, req *kvdv1.BeginBlobRequest) (*Writer, error) {
	resp, err := c.begin(ctx, req)
	if err != nil {
		return nil, err
	}
	chunkSize := min(cmp.Or(c.MaxInline, layout.ChunkSize), layout.ChunkSize)
	w := &Writer{
		client:     c,
		target:     &kvdv1.BlobRequest{NamespaceId: req.GetNamespaceId(), Key: req.GetKey(), Id: resp.GetId()},
		partOf:     req.GetPartOf(),
		ttl:        time.Duration(resp.GetTtlMs()) * time.Millisecond,
		own:        layout.Manifest{ID: layout.ValueID(resp.GetId()), ChunkSize: chunkSize},
		hash:       xxh3.New(),
		referenced: map[layout.ValueID]bool{},
	}
	w.reserved = math.MaxInt64
	if layout.IsWriteBackKey(req.GetKey()) {
		w.reserved = resp.GetReservedBytes()
	}
	w.ctx, w.fail = context.WithCancelCause(ctx)
	if w.own.ID.InPieces() {
		w.sink = newPieceSink(w)
	} else {
		w.sink = newReplicatedSink(w)
	}
	go w.renew()
	return w, nil
}

func (c *Client) begin(ctx context.Context, req *kvdv1.BeginBlobRequest) (*kvdv1.BlobResponse, error) {
	if layout.IsWriteBackKey(req.GetKey()) {
		req.Directory = c.DirectoryOf(layout.WriteBackName(req.GetKey()))
	}
	req.Timeline = c.Timeline
	var resp *kvdv1.BlobResponse
	err := c.outlastGarbage(ctx, func() (err error) {
		resp, err = call(ctx, c, c.ShardOf(req.GetKey()), kvdv1.BlobsClient.Begin, req)
		return err
	})
	switch {
	case err != nil:
		return nil, err
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return nil, &kvd.ConflictError{Current: resp.GetVersion()}
	case resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return nil, kvd.ErrNoSuchMultipart
	case len(resp.GetId()) != len(layout.ValueID{}) || resp.GetTtlMs() == 0:
		return nil, fmt.Errorf("%w: node returned no blob ID or deadline", kvd.ErrIncompatible)
	}
	return resp, nil
}

// outlastGarbage repeats a call that has timed out at the garbage limit, until the cluster has had time to
// collect that garbage or ctx is done.
func (c *Client) outlastGarbage(ctx context.Context, call func() error) error {
	deadline := time.Now().Add(roomTimeouts * c.ChunkGrace)
	for {
		err := call()
		if !errors.Is(err, conn.ErrGarbageLimit) || ctx.Err() != nil || time.Now().After(deadline) {
			return err
		}
	}
}

// call invokes a method of the Blobs service. All of its methods are idempotent, so a request is
// retried even if it may already have taken effect.
func call[Req, Resp any](
	ctx context.Context, c *Client, shard uint32,
	method func(kvdv1.BlobsClient, context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
	opts ...grpc.CallOption,
) (resp Resp, err error) {
	err = c.CallLeader(ctx, shard, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = method(r.Blobs, ctx, req, opts...)
		return conn.Idempotent(conn.FromRPC(r.Addr, err))
	})
	return resp, err
}

// retryTimeout returns how long to retry one request. A failed request fails the whole
// write, so the limit is the blob's full TTL. It is never below CallTimeout, because a short TTL
// is renewed in the background and so is no reason to give up early.
func (w *Writer) retryTimeout() time.Duration { return max(w.ttl, w.client.CallTimeout) }

// renew extends the blob's TTL periodically until the Writer ends.
func (w *Writer) renew() {
	for syncutil.Sleep(w.ctx, w.ttl/4) {
		resp, err := call(w.ctx, w.client, w.own.ID.Shard(), kvdv1.BlobsClient.Renew, w.target)
		if errors.Is(err, kvd.ErrClosed) {
			w.fail(err)
		} else if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED {
			w.fail(ErrExpired)
		}
	}
}

// reserve waits until the blob may store size bytes of chunks. The chunks of a write-back key count
// toward its namespace's limits before they are committed.
func (w *Writer) reserve(size int64) error {
	if size <= w.reserved {
		return nil
	}
	req := proto.CloneOf(w.target)
	req.ReserveBytes = size
	resp, err := call(w.ctx, w.client, w.own.ID.Shard(), kvdv1.BlobsClient.Renew, req)
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED {
		return ErrExpired
	}
	if errors.Is(err, kvd.ErrDirtyLimit) {
		w.refusal = err
	}
	w.reserved = resp.GetReservedBytes()
	return err
}

// Write implements io.Writer. It blocks while the window is full or the namespace has no room.
func (w *Writer) Write(p []byte) (n int, err error) {
	for n < len(p) && w.ctx.Err() == nil {
		if w.pending == nil {
			w.pending = w.sink.newBuffer(w.own.Chunks())
		}
		b := w.pending
		// At most one chunk is copied and then hashed at a time, so that the data is still in the
		// CPU's cache for the hash.
		part := p[n:][:min(len(p)-n, cap(b.data)-len(b.data), w.own.ChunkSize)]
		b.append(part)
		_, _ = w.hash.Write(part) // a hash's Write never fails
		n += len(part)
		if len(b.data) == cap(b.data) {
			w.flush(false)
		}
	}
	return n, w.err()
}

// err returns the reason why the Writer has ended, or nil.
func (w *Writer) err() error {
	// A refusal to reserve room explains more than the deadline that ended the wait for room.
	if w.refusal != nil {
		return w.refusal
	}
	err := context.Cause(w.ctx)
	if errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, kvd.ErrUnavailable) {
		return fmt.Errorf("%w: %w", kvd.ErrUnavailable, err)
	}
	return err
}

// flush sends the buffered chunks to the cluster in the background.
func (w *Writer) flush(last bool) {
	b := w.pending
	first := w.own.Chunks()
	w.pending = nil
	w.own.Size += int64(len(b.data))
	if err := w.reserve(w.own.Size); err != nil {
		w.fail(err)
		b.free()
		return
	}
	release, ok := w.client.Window.Acquire(w.ctx, max(len(b.data), minChunkCost))
	if !ok {
		b.free()
		// Acquire fails only once the Writer has ended, and w.err reports why.
		return
	}
	w.sink.store(first, b, last, release)
}

// written returns the number of bytes that the Writer has stored or buffered.
func (w *Writer) written() int64 {
	if w.pending == nil {
		return w.own.Size
	}
	return w.own.Size + int64(len(w.pending.data))
}

// Size returns the length of the value so far.
func (w *Writer) Size() int64 { return w.written() - w.rewound + w.sharedSize }

// Finish waits until every chunk is durable and returns the manifest to commit.
func (w *Writer) Finish() (layout.Manifest, error) {
	w.coverWritten()
	m, err := w.drain()
	switch {
	case m.Size == w.own.Size && w.rewound == 0:
		m.Digest = w.hash.Sum128().Bytes()
	case m.Size == w.whole.Size:
		m.Digest = w.whole.Digest
	}
	return m, err
}

// Rewind empties the value, and returns a manifest of its previous contents. The manifest can be
// read, and passed to Share, for as long as the blob is open.
func (w *Writer) Rewind() (layout.Manifest, error) {
	w.coverWritten()
	if b := w.pending; b != nil {
		// The partial chunk is padded with zeros, because more chunks may follow and only the last
		// chunk of a blob may be short.
		end := (len(b.data) + w.own.ChunkSize - 1) / w.own.ChunkSize * w.own.ChunkSize
		clear(b.data[len(b.data):end])
		b.data = b.data[:end]
	}
	m, err := w.drain()
	w.extents = nil
	w.covered = w.own.Size
	w.rewound = w.own.Size
	w.sharedSize = 0
	w.whole = layout.Manifest{}
	// A blob needs no reference to share its own chunks.
	w.referenced[w.own.ID] = true
	return m, err
}

// drain waits until every chunk is durable and returns the manifest of u.extents.
func (w *Writer) drain() (layout.Manifest, error) {
	if w.pending != nil {
		w.flush(true)
	}
	w.sink.drain()
	if err := w.err(); err != nil {
		return layout.Manifest{}, err
	}
	for i := range w.extents {
		if w.extents[i].ID == w.own.ID {
			w.extents[i].BlobSize = w.own.Size
		}
	}
	return compose(w.own.ID, w.extents)
}

// Close cancels any chunk writes in flight and stops renewing the blob's TTL.
func (w *Writer) Close() {
	w.fail(nil)
	w.tasks.Wait()
	if w.pending != nil {
		w.own.Size = w.written()
		w.pending.free()
		w.pending = nil
	}
}

// Abort closes the Writer and asks the server to discard its chunks, ignoring errors. It does not
// undo a commit.
func (w *Writer) Abort() {
	w.Close()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(w.ctx), abortTimeout)
	defer cancel()
	_, _ = call(ctx, w.client, w.own.ID.Shard(), kvdv1.BlobsClient.Abort, w.target)
}
