package readthrough

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// Pieces reads the large values of writable namespaces, which nodes store on their drives in groups
// of chunks called pieces. holder.Reader implements it.
type Pieces interface {
	// Copy gives access to a written chunk on this node's own drives. The node may not have the
	// chunk; see Copy.Exists.
	Copy(namespace uint32, c *chunks.Chunk) Copy
	// FromHolders reads write-back chunks from their holders. Afterwards, each chunk has been
	// passed to Read.Use or has a status error.
	FromHolders(context.Context, chunks.Read)
}

// A Copy gives access to one chunk of a written value, as stored on this node's drives.
type Copy interface {
	// Exists reports whether this node has the chunk. It does no I/O.
	Exists() bool
	// BufferSize returns the size of the buffer that Read needs for n bytes at offset off.
	BufferSize(off, n int) int
	// Read reads and verifies the blocks that cover n bytes at offset off. found is false if this
	// node has no intact copy. An error means that the node may have one, but cannot read it now.
	Read(ctx context.Context, off, n int, buf Buffer) (e diskcache.Extent, found bool, err error)
	// MarkRead records that a client has read the chunk, and WasRead reports whether one has.
	MarkRead()
	WasRead() bool
}

// A Buffer is reference-counted memory. A drive that hangs may write to it after the read has given
// up, so the read retains it for as long as that is possible.
type Buffer interface {
	Bytes() []byte
	Retain()
	Release()
}

// sharedBuffer implements Buffer.
type sharedBuffer struct{ buf *buffer }

func (b sharedBuffer) Bytes() []byte { return b.buf.data }
func (b sharedBuffer) Retain()       { b.buf.retain() }
func (b sharedBuffer) Release()      { b.buf.release() }

// writeBackChunks implements backingStore for write-back chunks, which are the chunks of large
// values written to writable namespaces. They are cached only in spare memory, so a checkpoint
// never displaces a dataset.
type writeBackChunks struct {
	store  *store
	pieces Pieces
}

func (c *chunk) written() bool { return c.blob.InPieces() }

// identify sets the size and cache key of a write-back chunk, and returns false if the request is
// invalid. It need not check the size and index against the value, because wrong ones match no
// stored chunk.
func (w writeBackChunks) identify(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool {
	if len(wanted.GetBlobId()) != len(c.blob) || wanted.GetSize() <= 0 || wanted.GetSize() > layout.ChunkSize {
		return false
	}
	c.blob = layout.ValueID(wanted.GetBlobId())
	c.index = wanted.GetIndex()
	c.size = int(wanted.GetSize())
	c.key = layout.MakeCacheKey(c.blob, c.index)
	return c.written() && c.index >= 0 && w.store.info.GetOrigin() != ""
}

func (w writeBackChunks) copyOf(c *chunk) Copy {
	return w.pieces.Copy(w.store.namespace, c.peerRequest())
}

func (w writeBackChunks) readLocal(ctx context.Context, wanted []*chunk, r *reply) {
	var onDisk []*chunk
	for _, c := range wanted {
		if w.store.readMemory(c, r) {
			c.result.Tier = kvdv1.Tier_TIER_MEMORY
		} else {
			onDisk = append(onDisk, c)
		}
	}
	parallel(onDisk, maxDiskReads, func(c *chunk) { w.readCopy(ctx, c, r) })
}

// readCopy sets the result of a write-back chunk, if this node stores it on its drives.
func (w writeBackChunks) readCopy(ctx context.Context, c *chunk, r *reply) {
	if c.copyTried {
		return
	}
	c.copyTried = true
	// Limit the wait for this node's drive, because the chunk can be fetched from another holder.
	// There is no limit if the request comes from a node that wants only what is stored locally,
	// because that node chooses for itself when to try elsewhere.
	if !r.cachedOnly || !r.peer {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, chunks.OwnCopyTimeout)
		defer cancel()
	}
	// Most checkpoints are read once or never, and filling memory costs more than reading the
	// drive, so a chunk enters memory only on its second read.
	own := w.copyOf(c)
	keep := !r.peer && own.WasRead() && w.store.memory.HasSpareMemory()
	off, n := c.skip, c.length
	if keep {
		off, n = 0, c.size
	}
	var buf *buffer
	if own.Exists() {
		buf = r.newSlot(own.BufferSize(off, n))
	}
	if buf == nil {
		buf = newHeapBuffer(own.BufferSize(off, n))
	}
	e, found, err := own.Read(ctx, off, n, sharedBuffer{buf})
	if !found {
		buf.release()
		// The read failed, but this node may still store the chunk. Answer with a retryable error
		// instead of "not present". If every holder answered "not present", the requester would
		// conclude that the value is lost.
		if err != nil && r.cachedOnly {
			c.fail(rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "%v", err))
		}
		return
	}
	b := blocks{buf: buf, at: e.Offset, start: e.Start, length: e.Length, checksum: e.Checksum, blockSums: e.BlockSums}
	// A chunk is added to the arena on its second read, and MarkRead records the first. A
	// sequential reader asks for a chunk in several ranges, so only the range that reaches the
	// chunk's end counts as a read. Otherwise a single pass would look like repeated reads.
	reachesEnd := c.skip+c.length == c.size
	if keep {
		w.store.admitLocalCopy(c, b)
	} else if !r.peer && reachesEnd {
		own.MarkRead()
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	r.deliver(c, b)
}

// loadAsOwner implements backingStore. It reads the chunks from their holders, and caches them in
// spare memory.
func (w writeBackChunks) loadAsOwner(ctx context.Context, wanted []*chunk, d readDestination, done func(*chunk)) {
	st := w.store
	fill := func(ctx context.Context, wanted []*chunk, finish finishFunc) {
		wanted = slices.DeleteFunc(wanted, func(c *chunk) bool { return st.overflow.serve(c, finish) })
		if len(wanted) == 0 {
			return
		}
		r := st.newPeerRead(wanted, finish)
		w.pieces.FromHolders(ctx, r.Read)
		for _, request := range r.Chunks {
			if !request.Used {
				finish(r.wanted[request], blocks{}, request.Err)
			}
		}
	}
	keep := func(_ context.Context, c *chunk, b blocks) { st.keepLocalCopy(c, b) }
	l := loader{flights: &st.ownerFlights, fill: fill, keep: keep}
	l.load(ctx, st, wanted, d, done)
}
