package fsm

import (
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/zeebo/xxh3"
)

// Value is the result of Shard.Get.
type Value struct {
	engine.Value
	readAt uint64 // applied index before the read
}

// Get reads key from the engine, even if it has expired. The caller owns the returned data.
func (s *Shard) Get(namespace uint32, key []byte) (v Value, ok bool, err error) {
	v.readAt = s.AppliedIndex()
	v.Value, ok, err = s.Store.Get(namespace, key)
	return v, ok, err
}

// Readmit returns where a value that Get found lies in the arena. It first copies the value there
// if it was evicted. It returns false if the arena declines the value, if the value may have
// changed since Get, or if the shard is busy applying entries. It does no disk I/O, which would
// stall writes.
func (s *Shard) Readmit(namespace uint32, key []byte, v Value) (loc arena.Location, ok bool) {
	if sp := s.Space(namespace); sp != nil {
		if loc, ok := sp.Lookup(key); ok && loc.Version == v.Version {
			sp.Touch(key)
			return loc, true
		}
	}
	if !s.KeepsInMemory(len(v.Data)) || !s.applyMu.TryLock() {
		return loc, false
	}
	defer s.applyMu.Unlock()
	if s.Retired() || s.lastWrite[s.stripe(key)] > v.readAt {
		return loc, false
	}
	return s.openSpace(namespace).Admit(arenaItem(key, v.Value))
}

// EnsureTable gives a namespace that has no keys in this shard an empty hash index, in which clients
// can see for themselves that a key is absent. It does nothing if the shard is busy applying entries.
func (s *Shard) EnsureTable(namespace uint32) {
	if !s.applyMu.TryLock() {
		return
	}
	defer s.applyMu.Unlock()
	if !s.Retired() {
		s.openSpace(namespace).EnsureTable()
	}
}

// KeepsInMemory reports whether this replica puts a value of the given size in the arena. Only the
// leader keeps values of layout.BulkSize or more there. A new leader loads such values into the
// arena when clients read them.
func (s *Shard) KeepsInMemory(size int) bool { return size < layout.BulkSize || s.ServedTerm() != 0 }

// stripe returns the index of the element of lastWrite that key hashes to.
func (s *Shard) stripe(key []byte) uint64 { return xxh3.Hash(key) % uint64(len(s.lastWrite)) }
