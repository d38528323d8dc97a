package chunk

import (
	"cmp"
	"slices"
	"sort"
)

// A readAhead holds the prefetches of all of a stream's windows, and chooses which to evict. It has a
// reference to each. The zero value is empty.
//
// A prefetch belongs to no particular window, so windows can overlap and merge. A reader never says that it
// has abandoned one. Each prefetch therefore has a distance, which estimates how many bytes the stream will
// read before it needs the prefetch: how far ahead it was when a window last covered it, plus all bytes read
// since. Evicting the most distant one divides the memory among the scans that go on.
type readAhead struct {
	entries []readAheadEntry // sorted by offset, and disjoint
	clock   int64            // bytes that the stream has read
}

type readAheadEntry struct {
	*prefetch
	lead      int64 // bytes from the start of the window that last covered it
	coveredAt int64 // readAhead.clock at that time
	forScan   bool  // a scan's window has covered it, so it survives seeks
}

// A window is a request to read ahead.
type window struct {
	start, stop int64 // it begins at start, and never reaches beyond stop
	behind      int64 // bytes that the reader has read to get to start, from which the size follows
	forScan     bool  // the reader is a scan, and not a sample
	leading     bool  // see interval.leading; set only for a scan
	expected    bool  // the reader has announced that it will read up to stop, and is waiting for a miss
}

func (a *readAhead) empty() bool { return len(a.entries) == 0 }

// search returns the index of the first entry that ends after pos.
func (a *readAhead) search(pos int64) int {
	return sort.Search(len(a.entries), func(i int) bool { return a.entries[i].end > pos })
}

// gapEnd returns the first offset from pos on that a prefetch holds, or stop if that is closer.
func (a *readAhead) gapEnd(pos, stop int64) int64 {
	if i := a.search(pos); i < len(a.entries) {
		return min(stop, max(pos, a.entries[i].start))
	}
	return stop
}

func (a *readAhead) holds(pos int64) bool { return a.gapEnd(pos, pos+1) == pos }

// retain returns the prefetches that overlap a range, in order. The caller must release them.
func (a *readAhead) retain(start, end int64) (held []*prefetch) {
	for _, e := range a.entries[a.search(start):] {
		if e.start >= end {
			break
		}
		e.retain()
		held = append(held, e.prefetch)
	}
	return held
}

// insert takes over a prefetch, which must overlap no other.
func (a *readAhead) insert(f *prefetch) {
	a.entries = slices.Insert(a.entries, a.search(f.start), readAheadEntry{prefetch: f})
}

// cover records that w covers the prefetch that holds the byte at pos, and returns that prefetch's end.
func (a *readAhead) cover(w window, pos int64) int64 {
	e := &a.entries[a.search(pos)]
	e.lead = pos - w.start
	e.coveredAt = a.clock
	e.forScan = e.forScan || w.forScan
	return e.end
}

// bytesExcept returns the size of all prefetches, without what the one at pos has before pos.
func (a *readAhead) bytesExcept(pos int64) (n int64) {
	for _, e := range a.entries {
		n += e.end - e.start
		if e.start < pos && pos < e.end {
			n -= pos - e.start
		}
	}
	return n
}

// drop releases the prefetches that match. That cancels those in flight, unless a read is waiting for them.
func (a *readAhead) drop(match func(readAheadEntry) bool) {
	a.entries = slices.DeleteFunc(a.entries, func(e readAheadEntry) bool {
		if !match(e) {
			return false
		}
		e.release()
		return true
	})
}

// evict drops the most distant prefetch in favor of one with the given lead, and reports whether it has. It
// must be twice as distant, or scans that take turns would evict each other's prefetches at every turn. It
// must also have finished, because its memory is not free before that.
func (a *readAhead) evict(lead int64) bool {
	if a.empty() {
		return false
	}
	distance := func(e readAheadEntry) int64 { return e.lead + a.clock - e.coveredAt }
	victim := slices.MaxFunc(a.entries, func(x, y readAheadEntry) int { return cmp.Compare(distance(x), distance(y)) })
	if distance(victim) <= 2*lead || !victim.ready() {
		return false
	}
	a.drop(func(e readAheadEntry) bool { return e == victim })
	return true
}
