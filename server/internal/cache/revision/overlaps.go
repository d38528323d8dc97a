package revision

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// FindOverlaps implements kvdv1.RevisionsServer. It returns the other namespaces that
// cache objects under the requested prefix of a namespace's origin, so that a client can evict
// them too.
//
// The result omits the namespaces that the caller may not access, which belong to other tenants.
func (s *Service) FindOverlaps(
	ctx context.Context, req *kvdv1.FindOverlapsRequest,
) (*kvdv1.FindOverlapsResponse, error) {
	ns, err := s.authorize(ctx, meta.RightRead|meta.RightWrite, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	all, err := s.cfg.Directory.ListNamespaces(ctx)
	if err != nil {
		return nil, err
	}
	caller := auth.FromContext(ctx)
	resp := &kvdv1.FindOverlapsResponse{}
	for _, other := range all {
		if other.GetId() == ns.GetId() || other.GetOrigin() == "" {
			continue
		}
		prefix, overlaps := objecturl.Intersect(ns.GetOrigin()+string(req.GetPrefix()), other.GetOrigin())
		if !overlaps || !caller.Allows(meta.RightRead|meta.RightWrite, other) {
			continue
		}
		resp.Overlaps = append(resp.Overlaps, &kvdv1.Overlap{
			NamespaceId: other.GetId(),
			Namespace:   meta.PreferredName(other),
			Url:         other.GetOrigin(),
			Prefix:      []byte(prefix),
		})
	}
	return resp, nil
}
