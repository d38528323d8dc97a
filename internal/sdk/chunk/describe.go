package chunk

import (
	"context"
	"math"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Lookup asks what the origin has under a key. kvdv1.DescribeRequest defines its ages.
type Lookup struct {
	Key                   []byte
	MaxAge, MaxAbsenceAge time.Duration

	Description layout.Description
	Age         time.Duration
	Err         error
}

// Describe asks the owner of each key's first chunk, and sets the outcomes. With willRead, a node
// that has to ask the origin about an uncached object also fetches that chunk.
func (r *Reader) Describe(ctx context.Context, lookups []Lookup, willRead bool) {
	parts := make([]part, len(lookups))
	for i := range lookups {
		parts[i] = part{request: i, valueKey: lookups[i].Key}
	}
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		req := &kvdv1.DescribeRequest{NamespaceId: r.Scope().Namespace, Read: willRead}
		requestDescriptions(ctx, n, req, parts, lookups, waiting)
	}
	r.callNodes(ctx, r.placeAll(parts), math.MaxInt, call)
	for i := range parts {
		lookups[i].Err = parts[i].Err
	}
}

func requestDescriptions(
	ctx context.Context, n *session.Node, req *kvdv1.DescribeRequest, parts []*part, lookups []Lookup, waiting func(),
) {
	for _, p := range parts {
		l := &lookups[p.request]
		req.Keys = append(req.Keys, &kvdv1.DescribeRequest_Key{
			Key:             l.Key,
			MaxAgeNs:        int64(l.MaxAge),
			MaxAbsenceAgeNs: int64(l.MaxAbsenceAge),
		})
	}
	var resp *kvdv1.DescribeResponse
	start := time.Now()
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		resp, err = call.Describe(req, waiting)
		return err
	})
	n.NoteLookup(time.Since(start))
	for i, p := range parts {
		p.Err = err
		if err != nil {
			continue
		}
		result := resp.GetResults()[i]
		if failure := result.GetError(); failure != nil {
			p.Err = conn.FromDetail(n.Addr(), failure.GetDetail(), failure.GetMessage())
		}
		l := &lookups[p.request]
		l.Age = time.Duration(result.GetAgeNs())
		l.Description = layout.Description{
			Size:    result.GetSize(),
			ModTime: result.GetModifiedUnixMs(),
			Version: string(result.GetVersion()),
		}
	}
}
