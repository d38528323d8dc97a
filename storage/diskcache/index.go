package diskcache

import (
	"iter"
	"math/bits"
	"slices"

	"github.com/kvd-io/kvd/storage/layout"
)

// A fingerprint is the part of a Key that is kept in memory. Two keys rarely have the same one, and
// a read then finds the wrong identity in the record. The zero value marks a deleted entry.
type fingerprint struct {
	placement uint32 // the bits that choose the chunk's owner
	// The high 8 bits tell apart the chunks of a placement, and the low 24 a chunk's versions.
	tag uint32
}

const versionBits = 24

func makeFingerprint(placement layout.KeyHash, index int64, idHash uint64) fingerprint {
	chunk := uint32(placement.Lo) + uint32(index)
	version := max(uint32(idHash)>>(32-versionBits), 1)
	return fingerprint{placement: uint32(placement.Lo >> 32), tag: chunk<<versionBits | version}
}

// lineage returns the bits that all versions of a chunk share.
func (f fingerprint) lineage() uint64 { return uint64(f.placement)<<8 | uint64(f.tag>>versionBits) }

// mix is the finalizer of SplitMix64.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// An entry locates a record in a segment. It has no pointers, so the garbage collector does not
// scan the index.
type entry struct {
	fingerprint fingerprint
	offset      uint32 // of the record in the data file
	accessed    instant
	next        ref // in the same bucket
}

func (e *entry) deleted() bool { return e.fingerprint == fingerprint{} }

// A ref names an entry by its segment's position in index.segments and its slot in the segment.
// Zero names none.
type ref uint32

const (
	slotBits          = 16
	maxSegmentEntries = 1 << slotBits
	maxSegments       = 1<<(32-slotBits) - 1
	// entriesPerBucket is the mean length of a chain at which the table grows.
	entriesPerBucket = 2
)

// hashIndex holds the segments of a drive and a hash table of their entries. The table chains entries
// through entry.next and grows by one bucket at a time (Litwin, "Linear Hashing", 1980), so it adds
// two bytes per entry and is never rehashed as a whole. All versions of a chunk share a bucket.
type hashIndex struct {
	segments []*segment // has gaps, and one at position 0
	buckets  []ref
	count    int   // segments
	slots    int   // entries, including deleted ones
	size     int64 // the sum of the segments' footprints
}

func newHashIndex() hashIndex {
	return hashIndex{segments: make([]*segment, 1), buckets: make([]ref, 1)}
}

// all iterates over the segments.
func (x *hashIndex) all() iter.Seq[*segment] {
	return func(yield func(*segment) bool) {
		for _, s := range x.segments {
			if s != nil && !yield(s) {
				return
			}
		}
	}
}

func (x *hashIndex) resolve(r ref) (s *segment, slot int) {
	return x.segments[r>>slotBits], int(r % maxSegmentEntries)
}

func (x *hashIndex) entry(r ref) *entry {
	s, slot := x.resolve(r)
	return &s.entries[slot]
}

func (x *hashIndex) bucket(f fingerprint) *ref {
	n := uint64(len(x.buckets))
	mask := uint64(1)<<bits.Len64(n) - 1
	i := mix(f.lineage()) & mask
	if i >= n {
		i &= mask >> 1 // the bucket has not been split yet
	}
	return &x.buckets[i]
}

// grow adds a bucket by splitting one.
func (x *hashIndex) grow() {
	n := uint(len(x.buckets))
	split := n - 1<<(bits.Len(n)-1)
	r := x.buckets[split]
	x.buckets[split] = 0
	x.buckets = append(x.buckets, 0)
	for r != 0 {
		next := x.entry(r).next
		x.push(r)
		r = next
	}
}

func (x *hashIndex) push(r ref) {
	e := x.entry(r)
	head := x.bucket(e.fingerprint)
	e.next = *head
	*head = r
}

// versions iterates over the entries of a namespace that have the same lineage as f.
func (x *hashIndex) versions(ns uint32, f fingerprint) iter.Seq2[*segment, int] {
	return func(yield func(*segment, int) bool) {
		for r := *x.bucket(f); r != 0; {
			s, slot := x.resolve(r)
			e := &s.entries[slot]
			if e.fingerprint.lineage() == f.lineage() && s.ns.id == ns && !yield(s, slot) {
				return
			}
			r = e.next
		}
	}
}

// find returns the entry with a fingerprint. The segment is nil if there is none.
func (x *hashIndex) find(ns uint32, f fingerprint) (*segment, int) {
	for s, slot := range x.versions(ns, f) {
		if s.entries[slot].fingerprint == f {
			return s, slot
		}
	}
	return nil, 0
}

// addSegment adds an empty segment. There must be fewer than maxSegments.
func (x *hashIndex) addSegment(s *segment) {
	s.position = len(x.segments)
	if x.count < len(x.segments)-1 {
		s.position = 1 + slices.Index(x.segments[1:], nil)
	} else {
		x.segments = append(x.segments, nil)
	}
	x.segments[s.position] = s
	x.count++
}

// removeSegment removes a segment whose entries are all deleted.
func (x *hashIndex) removeSegment(s *segment) {
	x.account(s, -s.footprint(), -len(s.entries))
	x.segments[s.position] = nil
	x.count--
}

func (x *hashIndex) account(s *segment, size int64, slots int) {
	s.ns.size += size
	x.size += size
	x.slots += slots
}

// extend adds the entries of records that have made a segment's data file dataSize bytes long. An
// entry replaces an earlier one with the same fingerprint.
func (x *hashIndex) extend(s *segment, entries []entry, dataSize int64) {
	first := len(s.entries)
	before := s.footprint()
	s.entries = append(s.entries, entries...)
	s.dataSize = dataSize
	x.account(s, s.footprint()-before, len(entries))
	for len(x.buckets)*entriesPerBucket < x.slots {
		x.grow()
	}
	for slot := first; slot < len(s.entries); slot++ {
		e := &s.entries[slot]
		if e.deleted() {
			continue
		}
		if earlier, earlierSlot := x.find(s.ns.id, e.fingerprint); earlier != nil {
			x.delete(earlier, earlierSlot)
		}
		x.push(s.ref(slot))
		s.accessed = later(s.accessed, e.accessed)
		s.live++
		s.liveBytes += s.recordSize(slot)
		s.ns.usage.Entries++
		s.ns.usage.Bytes += s.recordSize(slot)
	}
}

// delete deletes an entry and reports whether it still existed.
func (x *hashIndex) delete(s *segment, slot int) bool {
	e := &s.entries[slot]
	if e.deleted() {
		return false
	}
	link := x.bucket(e.fingerprint)
	for *link != s.ref(slot) {
		link = &x.entry(*link).next
	}
	*link = e.next
	e.fingerprint = fingerprint{}
	s.saved = min(s.saved, slot)
	s.live--
	s.liveBytes -= s.recordSize(slot)
	s.ns.usage.Entries--
	s.ns.usage.Bytes -= s.recordSize(slot)
	return true
}
