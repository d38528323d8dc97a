package arena

import (
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// An exclusive namespace has items in its local shard of which there is no other copy. Its user adds
// items only while Space reports room, so that none evicts another. The namespace thus never runs out
// of memory, which is what makes other namespaces give up regions, and it must take them beforehand.
// It may not fill that memory for a while, so the memory is promised to it. Otherwise the namespace
// that has given the memory up would grow back into it.

// SetExclusive says whether the namespace is exclusive.
func (n *Namespace) SetExclusive(exclusive bool) { n.exclusive.Store(exclusive) }

// Space returns the bytes of values that the local shard can hold without evicting any, and how many
// of them are free. It counts the namespace's own regions and the memory that no namespace has.
func (s *Shard) Space() (capacity, room int64) {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	usable := s.n.usableBytesLocked()
	forBlocks := usable - usable/16 // The rest is for tables, free blocks and the ends of regions.
	if full := s.n.mu.full; full.usable == usable && s.n.a.cfg.Clock.Now().Before(full.until) {
		forBlocks = min(forBlocks, max(full.blockBytes, forBlocks/4*3))
	}
	free := remaining(forBlocks, s.blockBytesLocked())
	// Headers and rounding add up to an eighth to a value. New values are taken to be like the present ones.
	valueShare := 7.0 / 8
	if s.footprint > 0 {
		valueShare = float64(s.valueBytes) / float64(s.footprint)
	}
	return int64(float64(forBlocks) * valueShare), int64(float64(free) * valueShare)
}

// A fullness says how much of its memory the local shard had when an allocation last found none. Space's
// estimate can be too high, for example if the other shards have much of the memory, or if it is
// fragmented. Each new item would then evict another, so Space uses the measured size for a while.
type fullness struct {
	blockBytes, usable uint64
	until              time.Time
}

const fullnessTTL = time.Minute

func (n *Namespace) recordFullnessLocked() {
	if local := n.mu.shards[layout.LocalShard]; local != nil && n.exclusive.Load() {
		n.mu.full = fullness{
			blockBytes: local.blockBytesLocked(),
			usable:     n.usableBytesLocked(),
			until:      n.a.cfg.Clock.Now().Add(fullnessTTL),
		}
	}
}

// blockBytesLocked returns the footprint of the local shard's items, other than copies.
func (s *Shard) blockBytesLocked() uint64 { return remaining(s.footprint, s.n.mu.copyBytes) }

// footprint returns the block's part of its slab, in bytes.
func (b block) footprint() uint64 { return uint64(b.slab.pages << pageShift / b.slab.blocks) }

// usableBytesLocked returns the size that the namespace's regions can reach while it takes none from
// the others.
func (n *Namespace) usableBytesLocked() uint64 {
	own := remaining(n.registered.Load(), n.mu.leavingBytes)
	usable := own + n.freeBytes()
	if quota := n.objectQuota(); quota > 0 {
		return min(usable, quota)
	}
	return usable
}

// freeBytes returns the arena's memory that is in no region, and is not promised to another namespace.
func (n *Namespace) freeBytes() uint64 {
	promisedToOthers := remaining(n.a.promised.Load(), n.promised.Load())
	return remaining(n.a.objectLimit(), n.a.registered.Load()+promisedToOthers)
}

// setPromisedLocked changes the memory that is promised to the namespace.
func (n *Namespace) setPromisedLocked(bytes uint64) {
	n.a.promised.Add(bytes - n.promised.Swap(bytes))
}

// protectsRegionsLocked reports whether the namespace keeps even cold regions from larger namespaces.
func (n *Namespace) protectsRegionsLocked() bool {
	return n.exclusive.Load() && n.mu.idleTicks <= inactiveTicks
}

func (n *Namespace) leavingBytesLocked() (bytes uint64) {
	for _, r := range n.mu.regions {
		if r != nil && r.leaving() {
			bytes += uint64(len(r.bytes))
		}
	}
	return bytes
}

// takeRegionsAhead lets an exclusive namespace that is in use and three quarters full double its
// memory, at the expense of cold regions and of larger namespaces.
func (n *Namespace) takeRegionsAhead(now time.Time, all []*Namespace) {
	if !n.exclusive.Load() {
		return
	}
	n.mu.Lock()
	local := n.mu.shards[layout.LocalShard]
	usable := n.usableBytesLocked()
	isFilling := local != nil && n.mu.idleTicks == 0 && local.blockBytesLocked() > usable/4*3
	isDue := !now.Before(n.mu.nextRebalance)
	n.mu.Unlock()
	if !isFilling || !isDue {
		return
	}
	if got := n.takeRegions(now, all, usable, maxIdle, true); got > 0 {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.setPromisedLocked(n.promised.Load() + got)
		n.mu.nextRebalance = now.Add(n.a.cfg.ReuseDelay + handoverDelay)
	}
}

// Retain deletes the local shard's items for which keep returns false, other than copies, and returns
// their number. It may miss some if the table grows during the call. keep gets an item's key and the
// size of its value. It must be quick, and must not retain the key or call the arena.
func (s *Shard) Retain(keep func(key []byte, size int) bool) (deleted int) {
	const batch = 64 // buckets per lock acquisition
	for from, more := uint32(0), true; more; from += batch {
		s.beginWrite()
		var end uint32
		if s.table != nil {
			end = s.table.Buckets + s.table.overflowUsed
		}
		for bucket := from; bucket < min(from+batch, end); bucket++ {
			deleted += s.retainLocked(bucket, keep)
		}
		more = from+batch < end
		s.endWrite()
	}
	return deleted
}

func (s *Shard) retainLocked(bucket uint32, keep func(key []byte, size int) bool) (deleted int) {
	for i := range layout.SlotsPerBucket {
		r := slotRef{bucket, i}
		slot := s.table.slot(r)
		if slot == 0 {
			continue
		}
		b := s.n.blockLocked(slot.Place())
		if !s.n.isCopyLocked(b) && !keep(b.key(), b.header().ValueLen) {
			s.unlinkLocked(s.table, r, layout.StateDeleted, false, replacement{})
			deleted++
		}
	}
	return deleted
}
