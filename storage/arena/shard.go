package arena

import (
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/storage/layout"
)

// lockedCopy is the largest object size in bytes that is copied under the namespace lock. Smaller
// copies cost less than releasing and reacquiring the lock.
const lockedCopy = 16 << 10

// Shard holds the index and objects of one shard replica in one namespace. It is safe for
// concurrent use. Concurrent writes copy their values in parallel, and take effect in any order.
type Shard struct {
	n   *Namespace
	id  uint32
	rec *Record

	// Each write holds dropMu for reading, so that Drop waits for values that are being copied.
	dropMu sync.RWMutex
	// tableMu serializes writes, except while they copy a value. n.mu cannot do that, because a write
	// releases it to grow the table. The lock order is dropMu, tableMu, n.mu.
	tableMu sync.Mutex

	// Guarded by n.mu.
	table                 *table // nil before the first write
	frozen                bool   // eviction is disabled, because the table is being used without n.mu
	hidden                bool   // the table is being replaced or dropped; lookups fail
	dropped               bool
	incomplete            bool   // a key was left out of memory before the index table existed
	noGrow                uint64 // n.mu.freed+1 when the table last failed to grow; prevents futile retries
	stats                 counters
	footprint, valueBytes uint64 // of the objects, if this is the local shard; see Space
}

// Item is a key-value pair to publish. The arena copies its slices.
type Item struct {
	Key     []byte
	Value   []byte
	Version uint64
	Expiry  int64 // Unix milliseconds, or 0 for no expiry
	Flags   uint8
	ModTime int64 // Unix milliseconds

	Attributes []byte
}

// size returns the bytes of memory that the item's object occupies.
func (it *Item) size() int { return layout.StoredSize(len(it.Key), len(it.Value)+len(it.Attributes)) }

// Location describes where a resident object is stored.
type Location struct {
	Place     layout.Place
	Length    int // size of the object in bytes
	Version   uint64
	LayoutGen uint64
}

// Put publishes the item, replacing the key's previous value. It never fails: if the item does not
// fit, the old object is invalidated, the bucket is marked incomplete and Put returns false.
func (s *Shard) Put(it Item) (loc Location, resident bool) { return s.put(it, false) }

// Admit is like Put, for an item that a read did not find in memory. If memory is full, it keeps
// the item only if that is likely to raise the hit ratio.
func (s *Shard) Admit(it Item) (loc Location, resident bool) { return s.put(it, true) }

// ShouldLoad reports whether a caller that needs length bytes of a value that is not in memory
// should load and verify all of it and call Admit. If not, the read counts toward the key's later
// admission, as if Admit had declined the value.
//
// If memory is full, a read of one nth of a value gets only one chance in n to replace another. On
// average, loading whole values then at most doubles the bytes that small reads take from the disk.
func (s *Shard) ShouldLoad(key []byte, size, length int) bool {
	n := s.n
	req := request{
		class: layout.ClassFor(layout.StoredSize(len(key), size)), key: uint32(s.hash(key).Hi >> 32), miss: true,
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.mu.pools[req.class]
	if n.mu.history == nil || p == nil || len(p.partial) > 0 || p.copies.Len() > 0 {
		return true
	}
	victim, ok := n.victimLocked(p)
	odds := max(1, size/max(length, layout.BlockSize))
	if !ok || (n.randomLocked(odds) == 0 && n.admitsLocked(req, victim)) {
		return true
	}
	n.accessLocked()
	n.recordShortageLocked(req)
	return false
}

func (s *Shard) beginWrite() {
	s.dropMu.RLock()
	s.lockTable()
}

func (s *Shard) endWrite() {
	s.unlockTable()
	s.dropMu.RUnlock()
}

func (s *Shard) lockTable() {
	s.tableMu.Lock()
	s.n.mu.Lock()
}

func (s *Shard) unlockTable() {
	s.n.mu.Unlock()
	s.tableMu.Unlock()
}

func (s *Shard) put(it Item, miss bool) (loc Location, resident bool) {
	h := s.hash(it.Key)
	s.beginWrite()
	defer s.endWrite()
	if s.dropped {
		return Location{}, false
	}
	if miss {
		if b, ok := s.findLocked(h, it.Key); ok && b.header().Version == it.Version {
			return s.locationLocked(b), true // a concurrent read has already admitted the item
		}
	}
	b, ok := s.insertLocked(&s.table, h, it, request{miss: miss})
	if !ok {
		s.countRejectedLocked()
		s.nonResidentLocked(s.table, h, it.Key)
		return Location{}, false
	}
	return s.locationLocked(b), true
}

// Skip records that the key has a new value that is not kept in memory.
func (s *Shard) Skip(key []byte) {
	h := s.hash(key)
	s.beginWrite()
	defer s.endWrite()
	if s.dropped {
		return
	}
	if s.table == nil {
		s.makeTableLocked(&s.table) // otherwise clients would keep requesting the table's address
	}
	s.nonResidentLocked(s.table, h, key)
}

// EnsureTable publishes an empty index if the shard has none and there is memory for one.
func (s *Shard) EnsureTable() {
	s.beginWrite()
	defer s.endWrite()
	if !s.dropped && s.table == nil {
		s.makeTableLocked(&s.table)
	}
}

func (s *Shard) locationLocked(b block) Location {
	head := b.header()
	return Location{Place: b.place(), Length: head.Size(), Version: head.Version, LayoutGen: s.rec.layoutGen()}
}

func (s *Shard) countRejectedLocked() {
	s.stats.NonResident++
	s.n.mu.stats.NonResident++
}

// hash returns the key's hash. It panics if the key belongs to another shard, because eviction
// derives an object's shard from its key.
func (s *Shard) hash(key []byte) layout.KeyHash {
	h := layout.HashKey(s.n.a.cfg.HashSeed, key)
	if of := h.Shard(s.n.a.cfg.Shards); of != s.id && s.id != layout.LocalShard {
		panic(fmt.Sprintf("arena: key %q of shard %d was given to shard %d of %d", key, of, s.id, s.n.a.cfg.Shards))
	}
	return h
}

// insertLocked writes the item's object and links it into *t, the table of the shard or of a Load.
// It completes req, and returns the key's block. The caller must have called beginWrite.
func (s *Shard) insertLocked(t **table, h layout.KeyHash, it Item, req request) (block, bool) {
	n := s.n
	c := layout.ClassFor(it.size())
	if c == 0 || len(it.Key) == 0 || !layout.FitsHeader(len(it.Key), len(it.Value), len(it.Attributes), it.ModTime) {
		return block{}, false
	}
	req.class = c
	req.key = uint32(h.Hi >> 32)
	now := n.accessLocked()
	// Allocate the table first, so that objects cannot use up the memory it needs.
	if *t == nil && !s.makeTableLocked(t) {
		n.recordShortageLocked(req)
		return block{}, false
	}
	b, ok := n.allocLocked(req)
	if !ok {
		return block{}, false
	}
	b.slab.hashes[b.i], b.slab.accessed[b.i] = req.key, now
	s.encodeLocked(b, it)
	slot := layout.MakeSlot(h.Fingerprint(), b.slab.class, b.place())
	// Look up the key only now, because another write may have inserted or evicted it during the
	// copy. If it is missing here, tableMu keeps it missing even if n.mu is released again.
	if r, old, ok := (*t).find(n, h, it.Key); ok {
		if req.miss && old.header().Version == it.Version {
			// Another read has admitted the item, and its client may be about to use that address.
			s.abandonLocked(b)
			return old, true
		}
		s.unlinkLocked(*t, r, layout.StateSuperseded, false, replacement{slot, b})
		return b, true
	}
	r, ok := s.findSlotLocked(t, h)
	if !ok {
		s.abandonLocked(b)
		return block{}, false
	}
	s.linkLocked(*t, r, slot, b)
	if req.copy {
		n.recordCopyLocked(b)
	}
	return b, true
}

// abandonLocked frees a pending object that was never linked.
func (s *Shard) abandonLocked(b block) {
	s.setStateLocked(b, layout.StateDropped)
	s.n.freeBlockLocked(b)
}

// encodeLocked writes a pending object. It unlocks the table if the object is large or its memory
// must be populated first. The block is not indexed yet, so it cannot be evicted.
func (s *Shard) encodeLocked(b block, it Item) {
	n := s.n
	first := b.slab.region.touch(b)
	if first || it.size() > lockedCopy {
		s.unlockTable()
		defer s.lockTable()
		b.slab.region.mem.Populate(b.offset(), uint64(b.slab.size))
	}
	layout.EncodeObject(b.bytes(), n.a.cfg.HashSeed, b.place(), layout.Object{
		Flags:      it.Flags,
		Version:    it.Version,
		Expiry:     it.Expiry,
		Key:        it.Key,
		Value:      it.Value,
		ModTime:    it.ModTime,
		Attributes: it.Attributes,
	})
	n.traceBlock(opState, b)
}

// nonResidentLocked records that the key's value is stored only in the engine.
func (s *Shard) nonResidentLocked(t *table, h layout.KeyHash, key []byte) {
	if t == nil {
		s.incomplete = true
		return
	}
	if r, _, ok := t.find(s.n, h, key); ok {
		s.unlinkLocked(t, r, layout.StateSuperseded, true, replacement{})
		return
	}
	s.markIncompleteLocked(t, h.HomeBucket(t.Buckets))
}

// Delete removes the key from the index and stores the given reason, StateDeleted or StateExpired,
// as its object's state. If the key is not in memory, its bucket stays marked as incomplete.
func (s *Shard) Delete(key []byte, reason layout.State) {
	if reason != layout.StateDeleted && reason != layout.StateExpired {
		panic(fmt.Sprintf("arena: Delete called with state %d, want StateDeleted or StateExpired", reason))
	}
	h := s.hash(key)
	s.beginWrite()
	defer s.endWrite()
	if s.table == nil {
		return
	}
	if r, _, ok := s.table.find(s.n, h, key); ok {
		s.unlinkLocked(s.table, r, reason, false, replacement{})
	}
}

// Lookup returns the location of a resident key. A key that is not resident may still exist in the
// engine.
func (s *Shard) Lookup(key []byte) (loc Location, ok bool) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	b, ok := s.findLocked(h, key)
	if !ok {
		return Location{}, false
	}
	return s.locationLocked(b), true
}

// Header returns the object header of a key that is in memory.
func (s *Shard) Header(key []byte) (head layout.HeaderInfo, ok bool) {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	b, ok := s.findLocked(h, key)
	if !ok {
		return head, false
	}
	return b.header(), true
}

// Absent reports whether the index proves that a key exists neither in memory nor in the engine, as it
// would to a one-sided reader. The caller must exclude concurrent writes of the key.
func (s *Shard) Absent(key []byte) bool {
	h := s.hash(key)
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	t := s.table
	if t == nil || s.hidden || t.incomplete(h.HomeBucket(t.Buckets)) {
		return false
	}
	_, _, found := t.find(s.n, h, key)
	return !found
}

func (s *Shard) findLocked(h layout.KeyHash, key []byte) (block, bool) {
	if s.table == nil || s.hidden {
		return block{}, false
	}
	_, b, ok := s.table.find(s.n, h, key)
	return b, ok
}

// Table returns the current index and the layout_gen for which it is valid. ok is false before the
// first write, during Load.Commit and after Drop; that does not mean that the shard is empty.
func (s *Shard) Table() (t layout.Table, layoutGen uint64, ok bool) {
	s.n.mu.Lock()
	defer s.n.mu.Unlock()
	if s.table == nil || s.hidden {
		return layout.Table{}, 0, false
	}
	return s.table.Table, s.rec.layoutGen(), true
}

// Drop invalidates and frees all objects of a shard that has left this node. It waits for writes in
// progress, and later ones are ignored. The shard number can be opened again.
func (s *Shard) Drop() {
	s.dropMu.Lock()
	defer s.dropMu.Unlock()
	n := s.n
	n.mu.Lock()
	defer n.mu.Unlock()
	if s.dropped {
		return
	}
	s.dropped = true
	s.discardTableLocked()
	delete(n.mu.shards, s.id)
}

// discardTableLocked unpublishes the table and frees its objects. It releases the lock between
// batches of buckets. Until it is done, lookups in the shard fail and nothing is evicted from it.
func (s *Shard) discardTableLocked() {
	const batch = 64 // buckets per lock acquisition
	s.announceDiscardLocked()
	t := s.table
	if t == nil {
		return
	}
	s.frozen, s.hidden = true, true
	for from, end := uint32(0), t.Buckets+t.overflowUsed; from < end; from += batch {
		s.dropLocked(t, from, min(from+batch, end))
		s.n.mu.Unlock()
		s.n.mu.Lock()
	}
	s.table = nil
	s.frozen = false
	s.hidden = false
	s.n.retirePagesLocked(t.region, t.page, t.pages)
}

// announceDiscardLocked tells clients that their cached addresses are invalid. It must precede the
// removal of a table, whether the shard is dropped or a snapshot replaces its contents.
func (s *Shard) announceDiscardLocked() {
	if s.dropped || !chaos.Broken(chaos.SnapshotUnannounced) {
		s.bumpLocked()
	}
}
