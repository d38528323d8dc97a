package arena

import (
	"github.com/kvd-io/kvd/storage/layout"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// replacement is the new, not yet live object that takes over an index slot when the old object is
// removed. The zero value leaves the slot empty.
type replacement struct {
	slot  layout.Slot
	block block
}

// unlinkLocked removes or replaces the object in a slot. Readers depend on this order:
//
//  1. If the key still exists outside memory, mark the slot's bucket incomplete. Marking the home
//     bucket would not work, because a reader may already be past it.
//  2. Store the old object's state, which readers with a cached address check.
//  3. Store the slot.
//  4. Make the replacement live. This is the linearization point of an overwrite; between steps 2 and
//     4 readers find no live object and retry.
//  5. Store the bucket's checksum. Until then the bucket cannot prove a key absent.
//  6. Free the old block for immediate reuse within its class.
func (s *Shard) unlinkLocked(t *table, r slotRef, reason layout.State, stillExists bool, next replacement) {
	n := s.n
	old := n.blockLocked(t.slot(r).Place())
	if stillExists && leavesMark(reason) {
		s.markIncompleteLocked(t, r.bucket)
	}
	s.invalidateLocked(t, r, old, reason, next)
	s.setSlotLocked(t, r, next.slot)
	if next.slot != 0 {
		s.goLiveLocked(t, next.block)
	} else {
		t.entries--
	}
	s.updateChecksumLocked(t, r.bucket)
	s.accountLocked(old, -1)
	n.freeBlockLocked(old)
}

// leavesMark reports whether a removal is recorded in the object and its bucket. Even an eviction
// must be, or readers would keep using the object's address, or conclude that its key is absent.
func leavesMark(reason layout.State) bool {
	return !chaos.Enabled || reason != layout.StateEvicted || !chaos.Broken(chaos.EvictUnmarked)
}

// invalidateLocked stores the state of the object that leaves a slot. Its replacement must not be
// live yet, or a reader with a cached address could return the old value after another has returned
// the new one.
func (s *Shard) invalidateLocked(t *table, r slotRef, old block, reason layout.State, next replacement) {
	if chaos.Enabled && next.slot != 0 && chaos.Broken(chaos.OverwriteReversed) {
		s.setSlotLocked(t, r, next.slot)
		s.setStateLocked(next.block, layout.StateLive)
		chaos.Linger()
	}
	if leavesMark(reason) {
		s.setStateLocked(old, reason)
	}
}

// linkLocked inserts a new key. It stores the slot, then the bucket's checksum, then the live
// state.
//
// The checksum must change before the object becomes live. Otherwise a reader could load the old
// checksum while the key exists, and then load the slot after an eviction has emptied it again. The
// old checksum would match the empty slot, and the reader would wrongly conclude that the key is
// absent.
func (s *Shard) linkLocked(t *table, r slotRef, slot layout.Slot, b block) {
	s.setSlotLocked(t, r, slot)
	t.entries++
	s.updateChecksumLocked(t, r.bucket)
	s.goLiveLocked(t, b)
}

// goLiveLocked makes an object live. An object that belongs to a Load stays pending until
// Load.Commit.
func (s *Shard) goLiveLocked(t *table, b block) {
	s.accountLocked(b, +1)
	if t == s.table {
		s.setStateLocked(b, layout.StateLive)
	}
}

// dropLocked marks the objects in buckets [from, to) as dropped and frees them, leaving the slots
// unchanged. The table must be unpublished or already invalidated through layout_gen.
func (s *Shard) dropLocked(t *table, from, to uint32) {
	for bucket := from; bucket < to; bucket++ {
		for i := range layout.SlotsPerBucket {
			if slot := t.slot(slotRef{bucket, i}); slot != 0 {
				b := s.n.blockLocked(slot.Place())
				s.setStateLocked(b, layout.StateDropped)
				s.accountLocked(b, -1)
				s.n.freeBlockLocked(b)
			}
		}
	}
}

// accountLocked adds (+1) or removes (-1) an object in the statistics.
func (s *Shard) accountLocked(b block, by int) {
	delta := uint64(by)
	size := delta * uint64(b.slab.size)
	s.stats.Objects += delta
	s.stats.ObjectBytes += size
	s.n.mu.stats.Objects += delta
	s.n.mu.stats.ObjectBytes += size
	if s.id == layout.LocalShard {
		s.footprint += delta * b.footprint()
		s.valueBytes += delta * uint64(b.header().ValueLen)
	}
}

func (s *Shard) setStateLocked(b block, st layout.State) {
	layout.StoreState(b.bytes(), st)
	if s.n.a.hook != nil {
		s.n.trace(event{Op: opState, Shard: s.id, Place: b.place(), State: st})
	}
}

func (s *Shard) setSlotLocked(t *table, r slotRef, slot layout.Slot) {
	t.storeSlot(r, slot)
	if s.n.a.hook != nil {
		s.n.trace(event{Op: opSlot, Shard: s.id, Bucket: r.bucket, Index: r.i, Slot: slot, Place: slot.Place()})
	}
}

func (s *Shard) updateChecksumLocked(t *table, bucket uint32) {
	t.updateChecksum(bucket)
	s.traceHeader(t, bucket)
}

// markIncompleteLocked marks the bucket as incomplete: a key that belongs in its chain exists in
// the engine but not in memory.
func (s *Shard) markIncompleteLocked(t *table, bucket uint32) {
	flags, chain := t.header(bucket)
	if flags&layout.BucketIncomplete != 0 {
		return
	}
	t.storeHeader(bucket, flags|layout.BucketIncomplete, chain)
	s.traceHeader(t, bucket)
}

func (s *Shard) traceHeader(t *table, bucket uint32) {
	if s.n.a.hook != nil {
		flags, chain := t.header(bucket)
		s.n.trace(event{Op: opHeader, Shard: s.id, Bucket: bucket, Flags: flags, Chain: chain})
	}
}

// bumpLocked increments the layout generation, which invalidates the object addresses that clients
// have cached for this shard.
func (s *Shard) bumpLocked() {
	gen := s.rec.bumpLayoutGen()
	s.n.trace(event{Op: opGen, Shard: s.id, Value: gen})
}
