package chunk

import (
	"context"
	"math"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// Unlisted is a request for the description of an origin object that no listing covers.
type Unlisted struct {
	Key []byte
	// OutdatedVersion, if set, is a version that the origin no longer has.
	OutdatedVersion string

	layout.Description
	// Data is the whole object if the node sent it along, and otherwise nil.
	Data []byte
	Err  error // conn.ErrNotFound if the origin has no such object
}

// Describe asks the owner of each key's first chunk, and sets the outcomes. invalidations comes from
// the namespace's head. With willRead, a node that has to ask the origin also fetches that chunk.
func (r *Reader) Describe(ctx context.Context, keys []Unlisted, invalidations uint64, willRead bool) {
	scope := r.Scope()
	pending := make([]*part, len(keys))
	for i := range keys {
		span := layout.Span{ID: scope.DescriptionID(keys[i].Key, invalidations), ChunkLen: layout.DescriptionSize, Length: layout.DescriptionSize}
		pending[i] = &part{Span: span, request: i, valueKey: keys[i].Key, dst: make([]byte, layout.DescriptionSize)}
		r.place(pending[i])
	}
	retry := session.CacheRetry{Cluster: r.cluster}
	for {
		nodes := r.cluster.Owners(ctx)
		batches := makeBatches(pending, math.MaxInt, func(p *part) *session.Node { return session.OwnerOf(nodes, p.placement, nil) })
		inParallel(r, batches, func(b *batch[*session.Node]) {
			req := &kvdv1.DescribeRequest{NamespaceId: scope.Namespace, Invalidations: invalidations, Read: willRead}
			r.requestDescriptions(ctx, b.node, req, r.readDescriptions(ctx, b.node, b.parts, keys), keys)
		})
		pending = slices.DeleteFunc(pending, func(p *part) bool { return !r.cluster.NodeFailed(keys[p.request].Err) })
		if len(pending) == 0 {
			return
		}
		if err := retry.Wait(ctx, "get", len(pending), keys[pending[0].request].Err); err != nil {
			for _, p := range pending {
				keys[p.request].Err = err
			}
			return
		}
	}
}

// readDescriptions reads the descriptions that are in the memory of n, which may be nil, and returns
// the remaining parts.
func (r *Reader) readDescriptions(ctx context.Context, n *session.Node, parts []*part, keys []Unlisted) []*part {
	if n == nil || ctx.Err() != nil {
		return parts
	}
	if s := n.Live(); readable(s) {
		uncounted := Reader{cluster: r.cluster} // descriptions are not data
		uncounted.readCachedResident(ctx, s, s.ChunkTable.Load(), slices.Clone(parts))
	}
	return slices.DeleteFunc(parts, func(p *part) bool {
		u := &keys[p.request]
		if !p.succeeded() || u.OutdatedVersion != "" {
			return false
		}
		u.Description = layout.DecodeDescription((*[layout.DescriptionSize]byte)(p.dst))
		u.Err = nil
		return true
	})
}

func (r *Reader) requestDescriptions(ctx context.Context, n *session.Node, req *kvdv1.DescribeRequest, parts []*part, keys []Unlisted) {
	if len(parts) == 0 {
		return
	}
	for _, p := range parts {
		req.Keys = append(req.Keys, &kvdv1.DescribeRequest_Key{Key: p.valueKey, OutdatedVersion: []byte(keys[p.request].OutdatedVersion)})
	}
	var resp *kvdv1.DescribeResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		resp, err = call.Describe(req)
		return err
	})
	for i, p := range parts {
		u := &keys[p.request]
		u.Err = err
		if err != nil {
			continue
		}
		result := resp.GetResults()[i]
		if failure := result.GetError(); failure != nil {
			u.Err = conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
		} else if !result.GetFound() {
			u.Err = conn.ErrNotFound
		}
		u.Description = layout.Description{Size: result.GetSize(), ModTime: result.GetModifiedUnixMs(), Version: string(result.GetVersion())}
		if len(result.GetData()) > 0 {
			u.Data = result.GetData()
			r.count.addResponse(kvdv1.Tier_TIER_ORIGIN, len(u.Data))
		}
	}
}
