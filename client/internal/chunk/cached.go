package chunk

import (
	"context"
	"errors"
	"math"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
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
	r.fetchCached(ctx, kvdv1.FetchRequest_MODE_LOCATE, parts)
	for i := range parts {
		chunks[i].Owner = parts[i].owner
		chunks[i].Tier = parts[i].tier
		chunks[i].Err = parts[i].err
	}
}

// Scope returns the names under which nodes cache the namespace's objects.
func (r *Reader) Scope() layout.CacheScope {
	return layout.CacheScope{Seed: r.cluster.Namespace().Seed, Namespace: r.cluster.Namespace().ID}
}

// place sets the fields that say where a part of a cached chunk is.
func (r *Reader) place(p *part) {
	p.cacheKey = layout.MakeCacheKey(p.ID, p.Index)
	p.key = p.cacheKey[:]
	p.hash = layout.HashKey(r.cluster.Namespace().Seed, p.key)
	p.placement = r.Scope().Placement(p.valueKey, p.Index)
	p.shard = layout.LocalShard
}

// fetchCached requests each part from the owner of its chunk. If that node fails, the next best
// node is tried.
func (r *Reader) fetchCached(ctx context.Context, mode kvdv1.FetchRequest_Mode, parts []part) {
	pending := make([]*part, len(parts))
	for i := range parts {
		pending[i] = &parts[i]
		r.place(pending[i])
	}
	retry := session.CacheRetry{Cluster: r.cluster}
	for len(pending) > 0 {
		r.fetchFromOwners(ctx, mode, pending, nil)
		pending = slices.DeleteFunc(pending, func(p *part) bool { return p.err == nil || !r.cluster.NodeFailed(p.err) })
		if len(pending) == 0 {
			return
		}
		if err := retry.Wait(ctx, "get", len(pending), pending[0].err); err != nil {
			for _, p := range pending {
				p.err = err
			}
			return
		}
	}
}

// fetchFromOwners makes one attempt at each part. The except parameter, if not nil, is a node that
// must not be chosen.
func (r *Reader) fetchFromOwners(ctx context.Context, mode kvdv1.FetchRequest_Mode, parts []*part, except *session.Node) {
	nodes := r.cluster.Owners(ctx)
	maxBytes := batchBytes
	if mode == kvdv1.FetchRequest_MODE_LOCATE {
		maxBytes = math.MaxInt
	}
	batches := makeBatches(parts, maxBytes, func(p *part) *session.Node { return session.OwnerOf(nodes, p.placement, except) })
	inParallel(r, batches, func(b *batch[*session.Node]) {
		if mode == kvdv1.FetchRequest_MODE_READ && b.node != nil && except == nil {
			r.readFromOwner(ctx, b.node, b.parts)
		} else {
			r.fetch(ctx, b.node, mode, b.parts, nil)
		}
	})
}

// readFromOwner uses one-sided READs for the chunks that are in the node's memory, and requests the
// others over gRPC. It modifies the parts slice.
func (r *Reader) readFromOwner(ctx context.Context, n *session.Node, parts []*part) {
	for first := true; ; first = false {
		var tableID *uint64
		if s := n.Live(); readable(s) && ctx.Err() == nil {
			table := s.ChunkTable.Load()
			r.readCachedResident(ctx, s, table, parts)
			parts = slices.DeleteFunc(parts, (*part).succeeded)
			if len(parts) == 0 {
				return
			}
			if first { // let the node check that the client's index table is current
				tableID = new(table.GetTableId())
			}
		}
		if r.fetch(ctx, n, kvdv1.FetchRequest_MODE_READ, parts, tableID) {
			break
		}
	}
	// Ask a second node for what the origin did not supply. The owner may have a stale or missing
	// mount, or may have only just joined while the previous owner still has the chunk.
	parts = slices.DeleteFunc(parts, func(p *part) bool {
		return !errors.Is(p.err, conn.ErrOrigin) && !errors.Is(p.err, conn.ErrChanged)
	})
	if len(parts) == 0 {
		return
	}
	firstErrors := make([]error, len(parts))
	for i, p := range parts {
		firstErrors[i] = p.err
	}
	r.fetchFromOwners(ctx, kvdv1.FetchRequest_MODE_READ, parts, n)
	for i, p := range parts {
		if p.err != nil {
			p.err = firstErrors[i]
		}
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

// fetch sends one Fetch request to n, which may be nil. If tableID is outdated, the node returns the
// address of its current chunk index instead of data. fetch then stores that address and returns
// false.
func (r *Reader) fetch(ctx context.Context, n *session.Node, mode kvdv1.FetchRequest_Mode, parts []*part, tableID *uint64) bool {
	req := &kvdv1.FetchRequest{NamespaceId: r.cluster.Namespace().ID, Mode: mode, TableId: tableID}
	var dsts [][]byte
	for _, p := range parts {
		wanted := &kvdv1.FetchRequest_Chunk{Key: p.valueKey, Version: []byte(p.manifest.OriginVersion), Size: p.manifest.Size, Index: p.Index}
		if p.Length < p.ChunkLen && p.dst != nil {
			wanted.Range = p.byteRange()
		}
		if p.dst != nil {
			dsts = append(dsts, p.dst)
		}
		req.Chunks = append(req.Chunks, wanted)
	}
	var resp *kvdv1.FetchResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		s := n.Live()
		resp, err = call.Fetch(req, dsts)
		if err == nil && s != nil {
			s.ChunkTable.Store(resp.GetTable())
		}
		return err
	})
	if err == nil && len(resp.GetTiers()) == 0 {
		return false
	}
	for i, p := range parts {
		failure := resp.GetErrors()[uint32(i)]
		switch {
		case err == nil && failure == nil:
			p.owner = n.ID
			p.tier = resp.GetTiers()[i]
			p.err = nil
			if p.dst != nil {
				r.count.addResponse(p.tier, p.Length)
			}
		case err != nil:
			p.err = err
		default:
			p.err = conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
		}
	}
	return true
}

func (p *part) byteRange() *kvdv1.ByteRange {
	return &kvdv1.ByteRange{Offset: uint32(p.Offset), Length: uint32(p.Length)}
}
