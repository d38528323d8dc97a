package chunk

import (
	"context"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// minStaged is the size from which a one-sided READ of a part is worth its extra round trip.
const minStaged = 16 << 10

// worthStaging reports whether to ask for the addresses of some parts instead of their data.
func worthStaging(s *session.Session, parts []*part) bool {
	return readable(s) && slices.ContainsFunc(parts, func(p *part) bool { return p.Length >= minStaged })
}

// fetch sends one Fetch request to n and sets the outcomes of the parts. If s is not nil, the node may
// answer with addresses, which are read over s. fetch returns the parts for which that failed.
func (r *Reader) fetch(
	ctx context.Context, n *session.Node, s *session.Session, mode kvdv1.FetchRequest_Mode, parts []*part, waiting func(),
) (unread []*part) {
	req := &kvdv1.FetchRequest{
		NamespaceId: r.cluster.Namespace().ID,
		Mode:        mode,
		OneSided:    s != nil,
		ReadAhead:   parts[0].purpose == forPrefetch,
		Random:      parts[0].access == accessRandom,
		Revision:    r.revision,
	}
	req.Chunks = make([]*kvdv1.FetchRequest_Chunk, len(parts))
	dsts := make([][]byte, len(parts))
	for i, p := range parts {
		req.Chunks[i] = p.wanted()
		dsts[i] = p.dst
		p.Err = nil
		p.late = nil
	}
	live := n.Live()
	sent := r.cluster.Nanos()
	err := n.CallCache(ctx, func(call *conn.CacheCall) error {
		return call.Fetch(req, dsts, func(resp *kvdv1.FetchResponse) {
			if live != nil && resp.GetTable() != nil {
				live.ChunkTable.Store(resp.GetTable())
			}
			if !resp.GetDone() {
				waiting()
				for _, p := range parts {
					if p.onMiss != nil {
						p.onMiss()
					}
				}
			}
			var addressed []*part
			for _, result := range resp.GetResults() {
				if p := parts[result.GetPosition()]; r.applyResult(n, mode, p, result) {
					addressed = append(addressed, p)
				}
			}
			if s != nil && len(addressed) > 0 {
				r.readAddressed(ctx, s, addressed, sent)
			}
		})
	})
	for _, p := range parts {
		switch {
		case p.succeeded() || p.Err != nil:
		case err != nil:
			p.Err = err
		default:
			unread = append(unread, p)
		}
	}
	return unread
}

// fetchInline is like fetch without one-sided READs, and leaves no part without an outcome.
func (r *Reader) fetchInline(
	ctx context.Context, n *session.Node, mode kvdv1.FetchRequest_Mode, parts []*part, waiting func(),
) {
	if len(parts) == 0 {
		return
	}
	for _, p := range r.fetch(ctx, n, nil, mode, parts, waiting) {
		p.Err = fmt.Errorf("%w: node %d returned no data for a chunk", kvd.ErrUnavailable, n.ID)
	}
}

func (p *part) wanted() *kvdv1.FetchRequest_Chunk {
	c := &kvdv1.FetchRequest_Chunk{Key: p.key, Size: int64(p.ChunkLen)}
	switch {
	case p.written():
		c.Key = nil
		c.BlobId = p.ID[:]
		c.Index = p.Index
	case p.evictable():
		c.Key = p.valueKey
		c.BlobId = p.ID[:]
		c.Index = p.Index
		c.Owner = p.manifest.Receipts[p.Index].Owner
		c.Nonce = p.manifest.Receipts[p.Index].Nonce
	case p.cached():
		c.Key = p.valueKey
		c.Version = []byte(p.manifest.OriginVersion)
		c.Size = p.manifest.Size
		c.Index = p.Index
	}
	if p.Length < p.ChunkLen && p.dst != nil {
		c.Range = &kvdv1.ByteRange{Offset: uint32(p.Offset), Length: uint32(p.Length)}
	}
	return c
}

// applyResult records a node's answer for a part, and reports whether it is an address to read.
func (r *Reader) applyResult(
	n *session.Node, mode kvdv1.FetchRequest_Mode, p *part, result *kvdv1.FetchResponse_Result,
) bool {
	if failure := result.GetError(); failure != nil {
		p.Err = conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
		return false
	}
	switch delivery := result.GetDelivery(); {
	case p.dst == nil:
		p.complete(result.GetTier())
	case delivery == kvdv1.FetchResponse_DELIVERY_INLINE:
		p.complete(result.GetTier())
		r.count.addResponse(p.tier, p.Length)
		n.NoteRPCBytes(p.valueBytes())
	case delivery == kvdv1.FetchResponse_DELIVERY_OBJECT || delivery == kvdv1.FetchResponse_DELIVERY_SLOT:
		p.place = layout.Place{Region: result.GetRegion(), Offset: result.GetOffset()}
		p.answer = result
		return true
	case mode == kvdv1.FetchRequest_MODE_READ_CACHED:
		p.Err = errNotHeld
	}
	return false
}

// readAddressed reads parts at the addresses that a node has returned for a request sent at the given
// time. It modifies the slice.
func (r *Reader) readAddressed(ctx context.Context, s *session.Session, parts []*part, sent int64) {
	if !readable(s) {
		return
	}
	a := r.newAttempt(s)
	defer a.Release()
	a.began = sent
	a.read(ctx, slices.DeleteFunc(parts, func(p *part) bool { return a.Readable(ctx, p.place) < uint64(p.extent()) }))
}
