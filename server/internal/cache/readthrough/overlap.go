package readthrough

import (
	"cmp"
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/origin"
)

// compareTimeout is how long the origins of other namespaces can delay the creation of one.
const compareTimeout = checkTimeout / 2

// FindAlias returns a writable namespace whose origin overlaps that of a new one, although their names need not
// show it, or nil. It returns a status error.
func (s *Service) FindAlias(
	ctx context.Context, ns *kvdv1.NamespaceInfo, all []*kvdv1.NamespaceInfo,
) (alias *kvdv1.NamespaceInfo, err error) {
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
	err = s.check(ctx, ns, func(ctx context.Context, o *origin.Origin) error {
		return o.WithProbeObject(ctx, func(probe origin.ProbeObject) error {
			overlaps := make([]bool, len(candidates))
			errs := make([]error, len(candidates))
			var wg sync.WaitGroup
			for i, other := range candidates {
				wg.Go(func() { overlaps[i], errs[i] = s.overlaps(ctx, o, probe, other) })
			}
			wg.Wait()
			if i := slices.Index(overlaps, true); i >= 0 {
				alias = candidates[i]
			}
			return cmp.Or(errs...)
		})
	})
	if alias != nil {
		return alias, nil
	}
	return nil, err
}

// overlaps reports whether o, which has the given probe, overlaps the origin of a writable namespace. If that
// origin fails and o shows no sign of it, they count as apart, so that an outage does not spread to other stores.
func (s *Service) overlaps(
	ctx context.Context, o *origin.Origin, probe origin.ProbeObject, ns *kvdv1.NamespaceInfo,
) (bool, error) {
	other, err := s.OpenOrigin(ns)
	if err != nil {
		s.warnUncompared(o, ns, err)
		return false, nil
	}
	defer other.Close()
	searching, cancel := context.WithTimeout(ctx, compareTimeout)
	defer cancel()
	marked, markErr := o.Contains(searching, other.MarkOf(s.MarkID(ns)))
	if !marked {
		inside, err := other.Contains(searching, probe)
		if err := cmp.Or(markErr, err); err != nil && !inside {
			s.warnUncompared(o, ns, err)
		}
		return inside, nil
	}
	// The mark spares most origins a write. It proves nothing, because a copy of the origin has it too.
	containsOther := false
	err = other.WithProbeObject(ctx, func(l origin.ProbeObject) (err error) {
		containsOther, err = o.Contains(ctx, l)
		return err
	})
	if containsOther || err != nil {
		return containsOther, err
	}
	return other.Contains(ctx, probe)
}

func (s *Service) warnUncompared(o *origin.Origin, other *kvdv1.NamespaceInfo, err error) {
	s.cfg.Logger.Warn("cannot check that a new writable origin does not overlap that of another namespace",
		"origin", o.Name(), "namespace", other.GetName(), "err", err)
}
