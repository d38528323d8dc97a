package chunk

import (
	"context"
	"fmt"
	"math"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// maxFutileLookups is the number of consecutive batches that must need more than a node's memory
// before the client stops searching the index itself. The node then does it for the same request.
const maxFutileLookups = 8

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
	r.callOwners(ctx, parts, math.MaxInt, func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		r.fetchInline(ctx, n, kvdv1.FetchRequest_MODE_LOCATE, parts, waiting)
	})
	for i := range parts {
		chunks[i].Tier = parts[i].tier
		chunks[i].Err = parts[i].err
		if parts[i].err == nil {
			chunks[i].Owner = parts[i].node.ID
		}
	}
}

// readFromOwner is an ownerCall. It reads what it finds in the node's memory, and asks for the
// addresses of the rest. Whatever goes wrong with those, it asks once more, for the data itself.
func (r *Reader) readFromOwner(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
	s := n.Live()
	if readable(s) && ctx.Err() == nil && (s.Sync || r.futileLookups.Load() < maxFutileLookups) {
		r.readCachedResident(ctx, s, s.ChunkTable.Load(), parts)
		parts = slices.DeleteFunc(parts, (*part).succeeded)
	}
	unread := parts
	if worthStaging(s, parts) {
		unread = r.fetch(ctx, n, s, kvdv1.FetchRequest_MODE_READ, parts, waiting)
		r.count.stagingFailures.Add(uint64(len(unread)))
	}
	r.fetchInline(ctx, n, kvdv1.FetchRequest_MODE_READ, unread, waiting)

	if slices.ContainsFunc(parts, func(p *part) bool { return p.tier != kvdv1.Tier_TIER_MEMORY }) {
		r.futileLookups.Add(1)
	} else if r.futileLookups.Load() != 0 { // most calls change nothing and must not contend for the cache line
		r.futileLookups.Store(0)
	}
}

// fetchInline is like fetch without one-sided READs, and leaves no part without an outcome.
func (r *Reader) fetchInline(ctx context.Context, n *session.Node, mode kvdv1.FetchRequest_Mode, parts []*part, waiting func()) {
	if len(parts) == 0 {
		return
	}
	for _, p := range r.fetch(ctx, n, nil, mode, parts, waiting) {
		p.err = fmt.Errorf("%w: node %d returned no data for a chunk", conn.ErrUnavailable, n.ID)
	}
}

func (r *Reader) readCachedResident(ctx context.Context, s *session.Session, index *kvdv1.IndexTable, parts []*part) {
	if index.GetBuckets() == 0 {
		return
	}
	table := session.DecodeTable(index)
	for _, p := range parts {
		p.table = &table
	}
	a := r.newAttempt(s)
	defer a.Release()
	a.read(ctx, a.locate(ctx, parts))
}
