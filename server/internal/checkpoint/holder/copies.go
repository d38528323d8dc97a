package holder

import (
	"context"

	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/piece"
)

// Copy implements readthrough.Pieces. It returns a handle for reading c from this node's own
// drives, without checking that they have it.
func (r *Reader) Copy(namespace uint32, c *chunks.Chunk) readthrough.Copy {
	return ownCopy{store: r.cfg.Store, chunk: pieceChunk(namespace, c)}
}

// ownCopy lets the cache read one chunk of a write-back value from this node's own drives. It
// implements readthrough.Copy.
type ownCopy struct {
	store *piece.Store
	chunk piece.Chunk
}

func (c ownCopy) Exists() bool  { return c.store.Has(c.chunk) }
func (c ownCopy) WasRead() bool { return c.store.WasRead(c.chunk) }
func (c ownCopy) MarkRead()     { c.store.MarkRead(c.chunk) }

func (c ownCopy) BufferSize(off, n int) int { return c.chunk.BufferSize(off, n) }

func (c ownCopy) Read(ctx context.Context, off, n int, buf readthrough.Buffer) (diskcache.Extent, bool, error) {
	b, err := c.store.Read(ctx, c.chunk, off, n, buf)
	if piece.Lacks(err) {
		return diskcache.Extent{}, false, nil
	}
	if err != nil {
		return diskcache.Extent{}, false, err
	}
	extent := diskcache.Extent{
		Offset:    b.Offset,
		Length:    b.Length,
		Start:     b.Start,
		Checksum:  b.Checksum,
		BlockSums: b.BlockSums,
	}
	return extent, true, nil
}
