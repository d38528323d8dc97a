package cache

import (
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/origin"
)

// compareTimeout is how long the origins of other namespaces can delay the creation of one.
const compareTimeout = checkTimeout / 2

// FindAlias returns one of the writable namespaces whose origin overlaps that of a new one, although their
// names need not show it, or nil. It logs and skips an origin that fails, so that one outage does not keep jobs
// from using other stores. It returns a status error.
func (s *Service) FindAlias(
	ctx context.Context, ns *kvdv1.NamespaceInfo, all []*kvdv1.NamespaceInfo,
) (*kvdv1.NamespaceInfo, error) {
	bucket := origin.Locate(s.cfg.Stores, ns.GetOrigin()).Bucket
	var candidates []*kvdv1.NamespaceInfo
	for _, other := range all {
		// A bucket has no links, so within it the names suffice.
		sameBucket := bucket != "" && bucket == origin.Locate(s.cfg.Stores, other.GetOrigin()).Bucket
		if other.GetWritable() && other.GetName() != ns.GetName() && !sameBucket {
			candidates = append(candidates, other)
		}
	}
	if len(candidates) == 0 {
		return nil, nil
	}
	o, err := s.OpenOrigin(ns)
	if err != nil {
		return nil, err
	}
	defer o.Close()
	overlaps := make([]bool, len(candidates))
	err = o.WithLandmark(ctx, func(landmark origin.Landmark) error {
		var wg sync.WaitGroup
		for i, other := range candidates {
			wg.Go(func() {
				var err error
				overlaps[i], err = s.overlaps(ctx, o, landmark, other)
				if err != nil {
					s.cfg.Logger.Warn("cannot check that a new writable namespace does not overlap another",
						"namespace", ns.GetName(), "other", other.GetName(), "err", err)
				}
			})
		}
		wg.Wait()
		return nil
	})
	if err != nil {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_ORIGIN_MISCONFIGURED, "node %d: %v", s.cfg.NodeID, err)
	}
	if i := slices.Index(overlaps, true); i >= 0 {
		return candidates[i], nil
	}
	return nil, nil
}

// overlaps reports whether o, which has the given landmark, overlaps the origin of a writable namespace.
func (s *Service) overlaps(
	ctx context.Context, o *origin.Origin, landmark origin.Landmark, ns *kvdv1.NamespaceInfo,
) (bool, error) {
	other, err := s.OpenOrigin(ns)
	if err != nil {
		return false, err
	}
	defer other.Close()
	ctx, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	if inside, err := other.Contains(ctx, landmark); inside || err != nil {
		return inside, err
	}
	// The mark spares most origins a write. It proves nothing, because a copy of the origin has it too.
	if marked, err := o.Contains(ctx, other.MarkOf(s.MarkID(ns))); !marked {
		return false, err
	}
	around := false
	err = other.WithLandmark(ctx, func(l origin.Landmark) (err error) {
		around, err = o.Contains(ctx, l)
		return err
	})
	return around, err
}
