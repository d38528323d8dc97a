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
	Err error // conn.ErrNotFound if the origin has no such object
}

// Describe asks the owner of each key's first chunk, and sets the outcomes. invalidations comes from
// the namespace's head. With willRead, a node that has to ask the origin also fetches that chunk.
func (r *Reader) Describe(ctx context.Context, keys []Unlisted, invalidations uint64, willRead bool) {
	r.describe(ctx, keys, func(ctx context.Context, n *session.Node, parts []*part) {
		req := &kvdv1.DescribeRequest{NamespaceId: r.Scope().Namespace, Invalidations: invalidations, Read: willRead}
		r.requestDescriptions(ctx, n, req, r.readDescriptions(ctx, n, parts, keys, invalidations), keys)
	})
}

// Revalidate is like Describe, but has the owners ask the origin, whatever they have cached.
func (r *Reader) Revalidate(ctx context.Context, keys []Unlisted, invalidations uint64, willRead bool) {
	r.describe(ctx, keys, func(ctx context.Context, n *session.Node, parts []*part) {
		req := &kvdv1.DescribeRequest{NamespaceId: r.Scope().Namespace, Invalidations: invalidations, Read: willRead}
		req.Revalidate = true
		r.requestDescriptions(ctx, n, req, parts, keys)
	})
}

// describe passes each owner and its share of the keys to ask.
func (r *Reader) describe(ctx context.Context, keys []Unlisted, ask func(context.Context, *session.Node, []*part)) {
	scope := r.Scope()
	parts := make([]part, len(keys))
	for i := range keys {
		span := layout.Span{
			ID: scope.DescriptionID(keys[i].Key), ChunkLen: layout.DescriptionSize, Length: layout.DescriptionSize,
		}
		parts[i] = part{Span: span, request: i, valueKey: keys[i].Key, dst: make([]byte, layout.DescriptionSize)}
	}
	r.callNodes(ctx, parts, math.MaxInt, func(ctx context.Context, n *session.Node, parts []*part, _ func()) {
		ask(ctx, n, parts)
	})
	for i := range parts {
		keys[i].Err = parts[i].Err
	}
}

// readDescriptions reads the valid descriptions that are in the memory of n, and returns the
// remaining parts.
func (r *Reader) readDescriptions(
	ctx context.Context, n *session.Node, parts []*part, keys []Unlisted, invalidations uint64,
) []*part {
	if ctx.Err() != nil {
		return parts
	}
	if s := n.Live(); readable(s) {
		uncounted := NewReader(r.cluster) // descriptions are not data
		uncounted.readResident(ctx, s, parts)
	}
	return slices.DeleteFunc(parts, func(p *part) bool {
		u := &keys[p.request]
		if !p.succeeded() || u.OutdatedVersion != "" {
			return false
		}
		u.Description = layout.DecodeDescription((*[layout.DescriptionSize]byte)(p.dst))
		return u.Invalidations == invalidations
	})
}

func (r *Reader) requestDescriptions(
	ctx context.Context, n *session.Node, req *kvdv1.DescribeRequest, parts []*part, keys []Unlisted,
) {
	if len(parts) == 0 {
		return
	}
	for _, p := range parts {
		req.Keys = append(req.Keys, &kvdv1.DescribeRequest_Key{
			Key: p.valueKey, OutdatedVersion: []byte(keys[p.request].OutdatedVersion),
		})
	}
	var resp *kvdv1.DescribeResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		resp, err = call.Describe(req)
		return err
	})
	for i, p := range parts {
		p.Err = err
		if err != nil {
			continue
		}
		result := resp.GetResults()[i]
		if failure := result.GetError(); failure != nil {
			p.Err = conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
		} else if !result.GetFound() {
			p.Err = conn.ErrNotFound
		}
		keys[p.request].Description = layout.Description{
			Size: result.GetSize(), ModTime: result.GetModifiedUnixMs(), Version: string(result.GetVersion()),
		}
	}
}
