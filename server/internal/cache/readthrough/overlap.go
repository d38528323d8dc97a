package readthrough

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// errUncompared does not name the other origin, which may be another tenant's.
var errUncompared = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_ORIGIN_UNAVAILABLE, time.Second,
	"the check for an overlap with another written URL timed out; "+
		"try again, or see the node's log for that URL")

// FindAlias returns a writable namespace from the list all whose origin shares objects with the
// origin of the new namespace ns, or nil if there is none. It detects overlaps that the origins'
// names do not show, such as through symbolic links, by writing a temporary object to one origin
// and looking for it in the other. Its errors are status errors.
func (s *Service) FindAlias(
	ctx context.Context, ns *kvdv1.NamespaceInfo, all []*kvdv1.NamespaceInfo,
) (alias *kvdv1.NamespaceInfo, err error) {
	bucket := origin.Locate(s.cfg.Stores, ns.GetOrigin()).Bucket
	var candidates []*kvdv1.NamespaceInfo
	for _, other := range all {
		// A bucket has no symbolic links, so two origins in the same bucket overlap only if their
		// names show it.
		sameBucket := bucket != "" && bucket == origin.Locate(s.cfg.Stores, other.GetOrigin()).Bucket
		if sameBucket || other.GetId() == ns.GetId() {
			continue
		}
		for _, dir := range other.GetOwnership().GetMarked() {
			if !objecturl.Overlap(other.GetOrigin()+dir, ns.GetOrigin()) {
				candidates = append(candidates, writablePart(other, dir))
			}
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

// overlaps reports whether the origin o shares objects with the origin of the writable namespace
// ns. The caller must have written the temporary object probe to o.
//
// If the comparison of two directories, or of two buckets with the same name, times out, overlaps
// returns an error that can be retried. If the origin of ns is any other that hangs, or if it fails
// the requests, overlaps reports no overlap, unless o contains the mark of ns. An unrelated or
// abandoned origin would otherwise prevent the creation of namespaces.
func (s *Service) overlaps(
	ctx context.Context, o *origin.Origin, probe origin.ProbeObject, ns *kvdv1.NamespaceInfo,
) (bool, error) {
	other, err := s.OpenOrigin(ns)
	if err != nil {
		s.warnUncompared(o, ns, err)
		return false, nil
	}
	defer other.Close()
	deadline, _ := ctx.Deadline() // check sets one, and needs time to report the result
	searching, cancel := context.WithTimeout(ctx, time.Until(deadline)/2)
	defer cancel()
	marked, markErr := o.Contains(searching, other.MarkOf(s.MarkID(ns.GetOrigin())))
	if !marked {
		inside, err := other.Contains(searching, probe)
		if err := cmp.Or(markErr, err); err != nil && !inside {
			s.warnUncompared(o, ns, err)
		}
		timedOut := o.TimedOut(markErr) || other.TimedOut(err)
		if timedOut && bucketName(o.URL()) == bucketName(other.URL()) {
			return inside, errUncompared
		}
		return inside, nil
	}
	// The origin o contains the hidden object that identifies the origin of ns. Either o includes
	// that origin, or o merely includes a backup of it. A backup would lack a newly written object,
	// so write a temporary object to the origin of ns and look for it in o.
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

// bucketName returns the name of the bucket in a canonical URL, or "" for a directory.
func bucketName(url string) string {
	_, path, _ := strings.Cut(url, "://")
	name, _, _ := strings.Cut(path, "/")
	return name
}

func (s *Service) warnUncompared(o *origin.Origin, other *kvdv1.NamespaceInfo, err error) {
	s.cfg.Logger.Warn("cannot check that a new writable origin does not overlap that of another namespace",
		"origin", o.URL(), "namespace", other.GetName(), "err", err)
}
