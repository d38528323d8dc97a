package diskcache

import (
	"slices"
	"time"
)

// A namespace's claim is the part of a drive that it is likely to read: the segments that are in use
// and, if it is warm, all that were accessed within warmPeriod. A warm-up makes a namespace warm until
// it has not been read for that period. Data that was merely read once has no claim, so neither a scan
// of many namespaces nor many finished jobs reduce the share of the others.
//
// The fair share is the bound that max-min fairness puts on each claim (Bertsekas and Gallager, "Data
// Networks", section 6.5.2). A claim within it is protected from eviction for other namespaces.

// warmPeriod lets a job wait in a scheduler's queue after its dataset was warmed.
const warmPeriod = 24 * time.Hour

// MarkWarm records that a namespace is being warmed. It then keeps its fair share of the drives until
// it has not been read for a day, also across restarts.
func (c *Cache) MarkWarm(id uint32) {
	for _, d := range c.drives {
		d.updateNamespace(id, (*namespace).markWarm)
	}
}

func (ns *namespace) markWarm() { ns.warmUntil = time.Now().Add(warmPeriod) }

func (ns *namespace) isWarm() bool { return !ns.warmUntil.IsZero() }

// observe records a read.
func (ns *namespace) observe(f fingerprint, now instant) {
	ns.reuse.observe(f, now)
	if ns.isWarm() {
		ns.markWarm()
	}
}

// isClaimed reports whether the segment is part of its namespace's claim.
func (s *segment) isClaimed(now instant) bool {
	isRecent := s.ns.exclusive || now.since(s.accessed) < int32(warmPeriod/tick)
	return s.ns.reuse.inUse(s.accessed, now) || (s.ns.isWarm() && isRecent)
}

// claimed returns the bytes and the entries that a segment adds to its namespace's claim. The deleted chunks of an
// exclusive namespace do not count, or its past writes would keep the others' shares small.
func (s *segment) claimed() (size int64, entries int) {
	if s.ns.exclusive {
		return int64(float64(s.liveBytes) / maxExclusiveFill), s.live
	}
	return s.footprint(), len(s.entries)
}

// unprotectedLocked updates the claims, and returns a filter for the segments that are not protected.
// If the demand exceeds the drive's limits, there is such a segment unless the demand alone exceeds
// the fair share.
func (d *drive) unprotectedLocked(want demand, now instant) segmentFilter {
	share := d.fairShareLocked(want, now)
	return func(s *segment) bool { return s.ns.claim > share || !s.isClaimed(now) }
}

// fairShareLocked updates the claims, and returns the part of the drive that is due to a demand's namespace.
func (d *drive) fairShareLocked(want demand, now instant) float64 {
	// Small chunks fill the index before the drive, so a segment counts for the largest part that it
	// takes of any limit.
	maxSize := float64(max(d.limit, 1))
	maxEntries := float64(max(d.share(int64(d.cache.cfg.MaxEntries)), 1))
	partOfDrive := func(size int64, entries int) float64 {
		return max(float64(size)/maxSize, float64(entries)/maxEntries, 1.0/(maxSegments-spareSegments))
	}
	for _, ns := range d.namespaces {
		ns.claim = 0
	}
	for s := range d.index.all() {
		if s.isClaimed(now) {
			s.ns.claim += partOfDrive(s.claimed())
		}
	}
	var others []float64
	for _, ns := range d.namespaces {
		if ns == want.ns {
			ns.claim += partOfDrive(want.size, want.entries)
		} else {
			others = append(others, ns.claim)
		}
	}
	return fairShare(others)
}

// fairShare returns the part of a drive that is due to a namespace that wants all of it, given the
// claims of the others. It sorts them.
func fairShare(claims []float64) float64 {
	slices.Sort(claims)
	left := 1.0
	for i, claim := range claims {
		unsatisfied := len(claims) - i + 1
		if share := left / float64(unsatisfied); claim > share {
			return share
		}
		left -= claim
	}
	return left
}
