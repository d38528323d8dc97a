package readthrough

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// A written chunk is a cached chunk whose origin is the holders of its piece. It is cached only as a local
// copy, so checkpoints never displace a dataset.

// identifyWritten is identify for a chunk that is in a piece. A wrong size or index finds no chunk.
func (st *store) identifyWritten(c *chunk, wanted *kvdv1.FetchRequest_Chunk) bool {
	if len(wanted.GetUploadId()) != len(c.upload) || wanted.GetSize() <= 0 || wanted.GetSize() > layout.ChunkSize {
		return false
	}
	c.upload = layout.ValueID(wanted.GetUploadId())
	c.index = wanted.GetIndex()
	c.size = int(wanted.GetSize())
	c.key = layout.MakeCacheKey(c.upload, c.index)
	return c.written() && c.index >= 0 && st.info.GetWritable()
}

func (c *chunk) written() bool { return c.upload.InPieces() }

func (st *store) pieceChunk(c *chunk) piece.Chunk {
	return piece.Chunk{Namespace: st.namespace, Upload: c.upload, Index: c.index, Size: c.size}
}

// pieceBuffer implements piece.Buffer.
type pieceBuffer struct{ buf *buffer }

func (b pieceBuffer) Bytes() []byte { return b.buf.data }
func (b pieceBuffer) Retain()       { b.buf.retain() }
func (b pieceBuffer) Release()      { b.buf.release() }

// readHeld answers for a written chunk if the node has a copy of its piece.
func (st *store) readHeld(ctx context.Context, c *chunk, r *reply) {
	if c.heldTried {
		return
	}
	c.heldTried = true
	if !r.cachedOnly || !r.peer { // another holder can answer instead
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, chunks.OwnCopyTimeout)
		defer cancel()
	}
	// Most checkpoints are read once or never, and filling memory costs more than reading the drive.
	wanted := st.pieceChunk(c)
	keep := !r.peer && st.pieces.WasRead(wanted) && st.memory.HasSpareMemory()
	off, n := c.skip, c.length
	if keep {
		off, n = 0, c.size
	}
	var buf *buffer
	if st.pieces.Has(wanted) {
		buf = r.newSlot(wanted.BufferSize(off, n))
	}
	if buf == nil {
		buf = newHeapBuffer(wanted.BufferSize(off, n))
	}
	found, err := st.pieces.Read(ctx, wanted, off, n, pieceBuffer{buf})
	if err != nil {
		buf.release()
		if r.cachedOnly && !piece.Lacks(err) { // a denial could make the value count as lost
			c.fail(rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 100*time.Millisecond, "%v", err))
		}
		return
	}
	b := blocks{
		buf:       buf,
		at:        found.Offset,
		start:     found.Start,
		length:    found.Length,
		checksum:  found.Checksum,
		blockSums: found.BlockSums,
	}
	if keep {
		st.admitCopy(c, b)
	} else if !r.peer && c.skip+c.length == c.size { // only one part of a sequential read ends the chunk
		st.pieces.MarkRead(wanted)
	}
	c.result.Tier = kvdv1.Tier_TIER_DISK
	r.deliver(c, b)
}

// loadWritten is load for written chunks.
func (st *store) loadWritten(ctx context.Context, wanted []*chunk, d demand, done func(*chunk)) {
	fill := func(ctx context.Context, wanted []*chunk, finish finishFunc) {
		wanted = slices.DeleteFunc(wanted, func(c *chunk) bool { return st.reserve.serve(c, finish) })
		if len(wanted) == 0 {
			return
		}
		r := st.newPeerRead(wanted, finish)
		st.cluster.FromHolders(ctx, r.Read)
		for _, request := range r.Chunks {
			if !request.Used {
				finish(r.wanted[request], blocks{}, request.Err)
			}
		}
	}
	keep := func(_ context.Context, c *chunk, b blocks) { st.keepCopy(c, b) }
	loader{&st.loads, fill, keep}.load(ctx, st, wanted, d, done)
}
