package diskcache

import (
	"context"
	"slices"
)

// The chunks of an exclusive namespace have no other copy, so the cache must not evict them to make
// room for more of their kind. Their user deletes them instead, and adds new ones with Enqueue, which
// takes only what fits in the namespace's fair share of a drive.
//
// Deleted chunks take up space until their segment is rewritten. Live chunks may therefore fill only
// maxExclusiveFill of the share. When the share is full, the rest of it is deleted chunks, so some
// segment has at least minDeletedShare of them, and rewriting it makes room.

const (
	maxExclusiveFill = 15.0 / 16
	minDeletedShare  = (1 - maxExclusiveFill) / 2
)

// MarkExclusive records that no other node has the namespace's chunks, so none of them counts as a
// duplicate, whatever Config.Owned says. The mark is not stored on disk.
func (c *Cache) MarkExclusive(id uint32) {
	for _, d := range c.drives {
		d.updateNamespace(id, func(ns *namespace) { ns.exclusive = true })
	}
}

// Space describes what the drives that are in use can keep of an exclusive namespace. Sizes
// count the bytes of the chunks' data. They follow the volumes' free space and the claims of other
// namespaces within about a second.
type Space struct {
	Capacity int64
	Room     int64 // the part of Capacity that is neither stored nor queued
	Loading  bool  // a drive has yet to load its index, and is not counted
}

// Space returns the space of an exclusive namespace.
func (c *Cache) Space(id uint32) (total Space) {
	for _, d := range c.drives {
		space := d.space(id)
		total.Capacity += space.Capacity
		total.Room += space.Room
		total.Loading = total.Loading || space.Loading
	}
	return total
}

func (d *drive) space(id uint32) Space {
	if d.fault.Load() != nil {
		return Space{}
	}
	select {
	case <-d.opened:
	default:
		return Space{Loading: true}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	ns := d.namespaceLocked(id)
	share := 1 - ns.withheld
	size := min(share*float64(d.usable), float64(d.quotaLocked(ns)))
	dataShare := 1.0
	if w := ns.written; w.chunks > 0 {
		// Small chunks fill the index before the drive.
		entries := share * float64(d.share(int64(d.cache.cfg.MaxEntries)))
		size = min(size, entries*w.diskBytes/w.chunks)
		dataShare = w.dataBytes / w.diskBytes
	}
	size *= maxExclusiveFill
	used := float64(ns.usage.Bytes + int64(ns.usage.Entries)*entrySize + d.queue.records[id])
	return Space{Capacity: int64(size * dataShare), Room: int64(max(size-used, 0) * dataShare)}
}

// writeTotals describes the chunks that a namespace has recently written to a drive. They show how
// much of the space goes to headers and padding, which is a sixth for chunks of 17 KiB that are
// written one at a time.
type writeTotals struct{ chunks, dataBytes, diskBytes float64 }

// add adds writes that take diskBytes together. Older ones fade as the drive's limit is written over.
func (t *writeTotals) add(writes []*write, diskBytes, limit int64) {
	if t.diskBytes > float64(limit) {
		*t = writeTotals{chunks: t.chunks / 2, dataBytes: t.dataBytes / 2, diskBytes: t.diskBytes / 2}
	}
	t.chunks += float64(len(writes))
	t.diskBytes += float64(diskBytes)
	for _, w := range writes {
		t.dataBytes += float64(w.key.Size)
	}
}

// updateFairShares computes the inputs of space. It runs on the writer goroutine.
func (d *drive) updateFairShares() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.usable = max(d.limit, 0)
	for _, ns := range d.namespaces {
		if ns.exclusive {
			ns.withheld = 1 - d.fairShareLocked(demand{ns: ns}, d.cache.now())
		}
	}
}

// Enqueue stores a new chunk of an exclusive namespace, but waits only until it is queued. It can be
// read from then on. Enqueue returns [ErrFull] if no drive that is in use has room for the chunk,
// [ErrNoDrive] if the chosen drive goes out of use, or ctx's error. It does not retain data.
func (c *Cache) Enqueue(ctx context.Context, k Key, data []byte) error {
	h := k.hash()
	lacksRoom := func(d *drive) bool { return d.space(k.Namespace).Room < int64(len(data)) }
	d := chooseAmong(slices.DeleteFunc(slices.Clone(c.drives), lacksRoom), &h)
	if d == nil {
		return ErrFull
	}
	_, _, err := d.awaitQueued(ctx, &h, data, EvictAny)
	return err
}

// compactableInstead returns the segment to rewrite so that an eviction, which would keep the victim's
// records from the given class on, need not take exclusive chunks. It returns nil if there is no
// such need or no such segment. Unless scope is nil, the segment belongs to that namespace.
func (d *drive) compactableInstead(victim *segment, keep class, scope *namespace) (best *segment) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !victim.ns.exclusive || keep <= unused {
		return nil
	}
	most := minDeletedShare
	for s := range d.index.all() {
		deleted := 1 - float64(s.liveBytes)/float64(max(s.dataSize, 1))
		if s.ns.exclusive && (scope == nil || s.ns == scope) && deleted >= most {
			best = s
			most = deleted
		}
	}
	return best
}

// Fingerprint returns the number by which Retain knows the chunk. Two keys rarely have the same one.
func (k Key) Fingerprint() uint64 { return k.hash().fingerprint.number() }

func (f fingerprint) number() uint64 { return uint64(f.placement)<<32 | uint64(f.tag) }

// Retain deletes the chunks of a namespace for which keep returns false, and returns their number.
// It does no I/O. It may miss chunks that are queued or moved during the call, and misses those on
// drives that are loading or out of use. keep must be quick and must not call the Cache.
func (c *Cache) Retain(id uint32, keep func(fingerprint uint64) bool) (deleted int) {
	for _, d := range c.drives {
		d.mu.Lock()
		segments := slices.Collect(d.index.all())
		d.mu.Unlock()
		for _, s := range segments {
			if s.ns.id == id {
				deleted += d.retain(s, keep)
			}
		}
	}
	return deleted
}

// retain is like Retain for one segment. If the writer removes that meanwhile, all its entries are
// deleted already.
func (d *drive) retain(s *segment, keep func(fingerprint uint64) bool) (deleted int) {
	d.visit(s, func(slot int) {
		if e := &s.entries[slot]; !e.deleted() && !keep(e.fingerprint.number()) {
			d.index.delete(s, slot)
			deleted++
		}
	})
	return deleted
}

// Loads returns how often a drive has loaded its index and gone into use. Each time, chunks may have
// reappeared that were deleted while the drive was not in use.
func (c *Cache) Loads() uint64 { return c.loads.Load() }
