package chunk

import (
	"context"
	"math"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Chunk is a request about one chunk of an origin object that moves no data to the client.
type Chunk struct {
	Key      []byte // of the object
	Manifest *layout.Manifest
	Index    int64

	// Unless Err is set, Owner is the ID of the node that answered, and Tier is where it found the
	// chunk.
	Owner uint64
	Tier  kvdv1.Tier
	Err   error
}

// Len returns the chunk's length in bytes.
func (c *Chunk) Len() int { return c.Manifest.ChunkLen(c.Index) }

// Locate sets the tier that would serve each chunk.
func (r *Reader) Locate(ctx context.Context, chunks []Chunk) {
	parts := make([]part, len(chunks))
	for i, c := range chunks {
		span := layout.Span{ID: c.Manifest.ID, Index: c.Index, ChunkLen: c.Len()}
		parts[i] = part{Span: span, valueKey: c.Key, manifest: c.Manifest}
	}
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		r.fetchInline(ctx, n, kvdv1.FetchRequest_MODE_LOCATE, parts, waiting)
	}
	r.callNodes(ctx, r.placeAll(parts), math.MaxInt, call)
	for i := range parts {
		chunks[i].Tier = parts[i].tier
		chunks[i].Err = parts[i].Err
		if parts[i].Err == nil {
			chunks[i].Owner = parts[i].Node.ID
		}
	}
}
