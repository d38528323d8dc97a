package diskcache

import (
	"math"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// Space is reclaimed a segment at a time, in this order:
//
//  1. Obsolete chunks: duplicates of what another node owns, released chunks, and versions of a chunk
//     other than the one that was read last. The other chunks of the segment are copied forward.
//  2. The least recently used segment in which no chunk is in use (see reuseEstimator).
//  3. Chunks that are not in use, again by copying the others forward.
//  4. The least recently used segment, but only for a warm-up, to meet a limit, or to give a
//     namespace as much space as the largest one has.
//  5. The namespace's own chunks that are not in use.
//  6. For a prefetch or a warm-up, the least recently used segment of its own namespace.
//
// Otherwise the new chunk is declined. A job reads each sample once per epoch, so replacing one
// sample by another gains nothing, and in a fixed order LRU would evict each just before its next
// read. Keeping what is stored makes the share that hits equal to the share that fits.
//
// Steps 2 to 4 skip the segments that a fair share protects (fairshare.go). A namespace that has
// reached its quota evicts only its own chunks. Before any step takes chunks of an exclusive namespace,
// the space of deleted ones is reclaimed, even at a higher cost than step 1 accepts (exclusive.go).
//
// The methods in this file run on the drive's writer goroutine.

const (
	// A segment is worth rewriting if this share of it is obsolete or not in use, respectively.
	minObsoleteShare = 1.0 / 8
	minUnusedShare   = 1.0 / 4

	// surveyEntries is the number of entries to classify per eviction, or per surveyInterval while
	// chunks are declined.
	surveyEntries  = 1 << 15
	surveyInterval = time.Second

	// obsoleteAge is the idle time, about four months, that makes a chunk obsolete. Releasing a chunk
	// backdates it by that much, which needs no room in its entry.
	obsoleteAge = 1 << 30

	// spareSegments is the number of positions in the index that are left for copying forward.
	spareSegments = 2 * minSegments
)

// A class says how much a record is worth keeping.
type class int

const (
	obsolete class = iota // includes deleted records
	unused
	inUse
)

// garbage holds the share of a segment that is in each class or a lower one.
type garbage [inUse]float64

var minGarbage = garbage{obsolete: minObsoleteShare, unused: minUnusedShare}

// A demand is a request for space.
type demand struct {
	ns      *namespace // nil if only the drive's limits apply
	size    int64
	entries int
	evicts  Eviction
}

func (d *drive) quotaLocked(ns *namespace) int64 {
	if ns == nil || ns.quota == 0 {
		return math.MaxInt64
	}
	return d.share(ns.quota)
}

// makeRoom evicts until a demand is within the limits. It returns ErrFull if that is not possible
// or not worthwhile. Other errors are faults of the drive.
func (d *drive) makeRoom(want demand) error {
	for {
		d.mu.Lock()
		quota := d.quotaLocked(want.ns)
		d.mu.Unlock()
		var scope *namespace // nil for all
		switch {
		case want.size > max(min(quota, d.limit), 0):
			return ErrFull
		case want.ns != nil && want.ns.size+want.size > quota:
			scope = want.ns
		case d.index.size+want.size > d.limit:
		case int64(d.index.slots+want.entries) > d.share(int64(d.cache.cfg.MaxEntries)):
		case d.index.count >= maxSegments-spareSegments:
		default:
			return nil
		}
		if err := d.reclaim(want, scope); err != nil {
			return err
		}
		d.nextSurvey = d.cache.now()
	}
}

// reclaim evicts one segment of a namespace, or of any if scope is nil.
func (d *drive) reclaim(want demand, scope *namespace) error {
	owned := func(layout.KeyHash) bool { return true }
	if d.cache.cfg.Owned != nil {
		owned = d.cache.cfg.Owned()
	}
	d.surveySome(owned)
	for {
		s, keep := d.chooseVictim(want, scope)
		if s == nil {
			return ErrFull
		}
		if compactable := d.compactableInstead(s, keep, scope); compactable != nil {
			s = compactable
			if err := d.copyForward(s, d.survey(s, owned), unused); err != nil {
				return err
			}
		} else if keep != keepNone {
			classes := d.survey(s, owned)
			if s.garbage[keep-1] < minGarbage[keep-1] {
				continue // the earlier survey was out of date
			}
			if err := d.copyForward(s, classes, keep); err != nil {
				return err
			}
		}
		d.cache.evictions.Add(uint64(d.detach(s)))
		return d.removeFiles(s)
	}
}

const keepNone = inUse + 1

// chooseVictim returns the segment to evict, if any, and the lowest class of its records to keep.
func (d *drive) chooseVictim(want demand, scope *namespace) (victim *segment, keep class) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := d.cache.now()
	inScope := func(s *segment) bool { return scope == nil || s.ns == scope }
	if s := d.mostGarbageLocked(inScope, obsolete); s != nil {
		return s, unused
	}
	if scope == nil {
		if s, keep := d.unprotectedVictimLocked(want, now); s != nil {
			return s, keep
		}
	}
	isOwn := func(s *segment) bool { return s.ns == want.ns }
	if s, keep := d.unusedVictimLocked(isOwn, now); s != nil {
		return s, keep
	}
	if want.evicts >= EvictOwn {
		return d.leastRecentLocked(isOwn), keepNone
	}
	return nil, keepNone
}

// A segmentFilter reports whether a segment may be evicted.
type segmentFilter func(*segment) bool

// unprotectedVictimLocked is like chooseVictim for steps 2 to 4.
func (d *drive) unprotectedVictimLocked(want demand, now instant) (victim *segment, keep class) {
	unprotected := d.unprotectedLocked(want, now)
	if s, keep := d.unusedVictimLocked(unprotected, now); s != nil {
		return s, keep
	}
	switch {
	case want.evicts == EvictAny:
		victim = d.leastRecentLocked(unprotected)
	case want.ns.reuse.gap > 0: // a namespace that has never been read twice would gain nothing
		victim = d.fromLargestLocked(unprotected, want.ns)
	}
	return victim, keepNone
}

// unusedVictimLocked is like chooseVictim, but evicts no chunk that is in use.
func (d *drive) unusedVictimLocked(eligible segmentFilter, now instant) (victim *segment, keep class) {
	isUnused := func(s *segment) bool { return eligible(s) && !s.ns.reuse.inUse(s.accessed, now) }
	if s := d.leastRecentLocked(isUnused); s != nil {
		return s, keepNone
	}
	return d.mostGarbageLocked(eligible, unused), inUse
}

// fromLargestLocked returns a segment of the largest namespace, unless giving its space to ns would
// make ns the larger one.
func (d *drive) fromLargestLocked(eligible segmentFilter, ns *namespace) *segment {
	largest := ns
	for _, other := range d.namespaces {
		if other.size > largest.size {
			largest = other
		}
	}
	s := d.leastRecentLocked(func(s *segment) bool { return s.ns == largest && eligible(s) })
	if s == nil || largest.size-s.footprint() < ns.size+s.footprint() {
		return nil
	}
	return s
}

func (d *drive) mostGarbageLocked(eligible segmentFilter, c class) (most *segment) {
	for s := range d.index.all() {
		if s.garbage[c] >= minGarbage[c] && eligible(s) && (most == nil || s.garbage[c] > most.garbage[c]) {
			most = s
		}
	}
	return most
}

func (d *drive) leastRecentLocked(eligible segmentFilter) (least *segment) {
	for s := range d.index.all() {
		if eligible(s) && (least == nil || s.usedBefore(least)) {
			least = s
		}
	}
	return least
}

func (s *segment) usedBefore(other *segment) bool {
	if s.accessed == other.accessed {
		return s.number < other.number
	}
	return other.accessed.since(s.accessed) > 0
}

// surveySome surveys the next few segments, if that is due.
func (d *drive) surveySome(owned func(layout.KeyHash) bool) {
	const interval = instant(surveyInterval / tick)
	now := d.cache.now()
	if wait := d.nextSurvey - now; wait > 0 && wait <= interval {
		return
	}
	d.nextSurvey = now + interval
	entries := 0
	for i := 0; i < len(d.index.segments) && entries < surveyEntries; i++ {
		d.hand = (d.hand + 1) % len(d.index.segments)
		if s := d.index.segments[d.hand]; s != nil {
			entries += len(d.survey(s, owned))
		}
	}
}

// survey classifies the records of a segment and updates its garbage.
func (d *drive) survey(s *segment, owned func(layout.KeyHash) bool) []class {
	now := d.cache.now()
	classes := make([]class, len(s.entries))
	var sizes [inUse + 1]float64
	d.visit(s, func(slot int) {
		e := &s.entries[slot]
		placement := layout.KeyHash{Lo: uint64(e.fingerprint.placement) << 32}
		switch {
		case e.deleted() || now.since(e.accessed) >= obsoleteAge:
			classes[slot] = obsolete
		case !s.ns.exclusive && (!owned(placement) || d.supersededLocked(s, slot)):
			classes[slot] = obsolete
		case !s.ns.reuse.inUse(e.accessed, now):
			classes[slot] = unused
		default:
			classes[slot] = inUse
		}
		sizes[classes[slot]] += float64(s.recordSize(slot))
	})
	total := float64(max(s.dataSize, 1))
	d.mu.Lock()
	defer d.mu.Unlock()
	s.garbage = garbage{obsolete: sizes[obsolete] / total, unused: (sizes[obsolete] + sizes[unused]) / total}
	return classes
}

// supersededLocked reports whether another version of a chunk was used more recently.
func (d *drive) supersededLocked(s *segment, slot int) bool {
	e := &s.entries[slot]
	for other, otherSlot := range d.index.versions(s.ns.id, e.fingerprint) {
		if other.entries[otherSlot].accessed.since(e.accessed) > 0 {
			return true
		}
	}
	return false
}

// copyForward moves the records of a segment whose class is at least keep to an active segment.
// Until the old segment is removed, the drive exceeds its limit by their size.
func (d *drive) copyForward(s *segment, classes []class, keep class) error {
	d.mu.Lock()
	s.finish()
	d.mu.Unlock()
	limits := d.segmentLimits(s.ns)
	scratch := alignedBuffer(BufferSize(layout.ChunkSize, 0, layout.ChunkSize))
	b := batch{bytes: d.buffer()}
	var slots []int
	flush := func() error {
		if len(slots) == 0 {
			return nil
		}
		err := d.append(s.ns, old, []batch{b}, func(i int) bool { return !s.entries[slots[i]].deleted() })
		b = batch{bytes: b.bytes}
		slots = nil
		return err
	}
	for slot, c := range classes {
		if d.fault.Load() != nil || d.stopping() {
			break
		}
		if c < keep {
			continue
		}
		d.mu.Lock()
		e := s.entries[slot]
		d.mu.Unlock()
		record, err := d.readWhole(s, int64(e.offset), s.recordSize(slot), scratch)
		if isDamage(err) {
			continue
		}
		if err != nil {
			return err
		}
		if !limits.admitsBatch(len(slots)+1, b.size+len(record)) {
			if err := flush(); err != nil {
				return err
			}
		}
		b.add(e.fingerprint, e.accessed, copy(b.bytes[b.size:], record))
		slots = append(slots, slot)
	}
	return flush()
}

// readWhole returns the record that takes at most size bytes at an offset. It does not verify the
// record, because a copy keeps its checksums.
func (d *drive) readWhole(s *segment, offset, size int64, buf []byte) ([]byte, error) {
	n := int(min(size, int64(prefixSize(layout.ChunkSize)+layout.ChunkSize)))
	record := newSpan(&s.data, buf, offset, n)
	err := d.monitor.call(func() error {
		readSpans([]*span{&record})
		return record.err
	})
	at := record.at
	if err != nil {
		return nil, err
	}
	if n < headerSize {
		return nil, errDamaged
	}
	chunkSize := int(min(decodeHeader(buf[at:]).size, layout.ChunkSize))
	return buf[at:][:min(n, prefixSize(chunkSize)+chunkSize)], nil
}
