package fsm

import (
	"sync"

	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Usage describes what a shard stores for one namespace. The whole size of a large value is charged
// to the shard that stores its manifest, so deleting the value reduces the usage before its chunks
// are collected.
type Usage struct {
	Keys   int64
	Bytes  int64 // size of the keys and values
	Chunks int64 // number of chunks of large values; Keys and Bytes exclude them
}

// usageTable holds a shard's usage by namespace. It is derived from the stored keys and rebuilt by
// Load.
type usageTable struct {
	mu          sync.Mutex
	byNamespace map[uint32]Usage
}

// add updates the usage for one key whose value has the given size. The sign is +1 if the key is
// being stored and -1 if it is being removed.
func (t *usageTable) add(namespace uint32, key []byte, size, sign int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byNamespace == nil {
		t.byNamespace = map[uint32]Usage{}
	}
	u := t.byNamespace[namespace]
	if layout.IsChunkKey(key) {
		u.Chunks += sign
	} else {
		u.Keys += sign
		u.Bytes += sign * (int64(len(key)) + size)
	}
	t.byNamespace[namespace] = u
}

func (t *usageTable) set(byNamespace map[uint32]Usage) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.byNamespace = byNamespace
}

// Usage returns the shard's usage for a namespace.
func (s *Shard) Usage(namespace uint32) Usage {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	return s.usage.byNamespace[namespace]
}

// ValueSize returns the length of v as clients see it. This equals the given stored size unless v
// is the manifest of a large value, in which case the length is decoded from v.Data.
func ValueSize(v engine.Value, stored int) int64 {
	if v.Flags&layout.FlagManifest != 0 {
		if m, err := layout.DecodeManifest(v.Data); err == nil {
			return m.Size
		}
	}
	return int64(stored)
}

// sizeOf returns the ValueSize of a key's current value.
func sizeOf(r stateReader, namespace uint32, key []byte) (size int64, ok bool, err error) {
	v, stored, ok, err := r.Stat(namespace, key)
	if v.Flags&layout.FlagManifest != 0 {
		v, ok, err = r.Get(namespace, key)
	}
	return ValueSize(v, stored), ok, err
}

// UsageOf returns what a key contributes to Usage.Bytes, or 0 if it is absent or cannot be read.
func (s *Shard) UsageOf(namespace uint32, key []byte) int64 {
	if size, ok, _ := sizeOf(s.Store, namespace, key); ok {
		return int64(len(key)) + size
	}
	return 0
}

// uncount subtracts a key and the size of its current value from the namespace's storage usage.
func (s *Shard) uncount(b *engine.Batch, namespace uint32, key []byte) error {
	size, ok, err := sizeOf(b, namespace, key)
	if ok {
		s.usage.add(namespace, key, size, -1)
	}
	return err
}
