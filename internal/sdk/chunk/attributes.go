package chunk

import (
	"context"
	"errors"
	"fmt"
	"math"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// An AttributesQuery asks for the attributes of one version of an origin object.
type AttributesQuery struct {
	Key      []byte
	Manifest *layout.Manifest
	ModTime  int64 // Unix milliseconds
	// Verify asks the origin even if the attributes are cached, and waits out an outage unless they are.
	// Without it, an outage gives kvd.ErrOrigin.
	Verify bool
}

// Attributes returns encoded layout.Attributes, and whether the origin has just confirmed the version.
func (r *Reader) Attributes(ctx context.Context, q AttributesQuery) (attributes string, verified bool, err error) {
	scope := r.Scope()
	const size = layout.AttributesHeadSize
	span := layout.Span{ID: scope.AttributesID(q.Manifest.ID, q.ModTime), ChunkLen: size, Length: size}
	parts := []part{{Span: span, valueKey: q.Key, dst: make([]byte, size)}}
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		p := parts[0]
		if s := n.Live(); !q.Verify && readable(s) && ctx.Err() == nil {
			uncounted := NewReader(r.cluster) // attributes are not data
			uncounted.readResident(ctx, s, parts)
		}
		if start, length := layout.DecodeAttributesHead(p.dst); p.succeeded() && len(start) == length {
			attributes = string(start)
			return
		}
		var result *kvdv1.DescribeResponse_Result
		result, p.Err = requestAttributes(ctx, n, scope.Namespace, q, waiting)
		attributes = string(result.GetAttributes())
		verified = result.GetVerified()
		if !q.Verify && errors.Is(p.Err, kvd.ErrOriginUnavailable) {
			p.Err = fmt.Errorf("%w: %v", kvd.ErrOrigin, p.Err)
		}
	}
	r.callNodes(ctx, r.placeAll(parts), math.MaxInt, call)
	return attributes, verified, parts[0].Err
}

func requestAttributes(
	ctx context.Context, n *session.Node, namespace uint32, q AttributesQuery, waiting func(),
) (*kvdv1.DescribeResponse_Result, error) {
	query := &kvdv1.AttributesQuery{
		Version:        []byte(q.Manifest.OriginVersion),
		Size:           q.Manifest.Size,
		ModifiedUnixMs: q.ModTime,
		Verify:         q.Verify,
	}
	req := &kvdv1.DescribeRequest{
		NamespaceId: namespace, Keys: []*kvdv1.DescribeRequest_Key{{Key: q.Key, Attributes: query}},
	}
	var resp *kvdv1.DescribeResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		resp, err = call.Describe(req, waiting)
		return err
	})
	if err != nil {
		return nil, err
	}
	result := resp.GetResults()[0]
	if failure := result.GetError(); failure != nil {
		return nil, conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
	}
	return result, nil
}
