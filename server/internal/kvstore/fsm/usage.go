package fsm

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Usage describes what a shard stores for one namespace. The chunks of a large value may be spread
// over many shards and shared by several values. They count once toward Bytes, in the shard that
// has the record of their blob, for as long as a value needs them. Deleting a value that shares
// no chunks therefore reduces Bytes at once, before the chunks are garbage collected.
type Usage struct {
	Keys  int64
	Bytes int64 // size of the keys, inline values, attributes, manifests and charged chunks
	// LogicalBytes is like Bytes, but counts the whole size of each large value instead of chunks.
	LogicalBytes int64
	Chunks       int64 // number of chunks that this shard holds; Keys excludes them
	Pieces       int64 // number of pieces that this shard has the records of
	// ChunkBytes is the total size of the chunks, in the shard or in pieces, whether or not a value
	// needs them. An unsealed piece counts with its maximum size. Unlike Bytes, ChunkBytes does not
	// depend on the sizes that a client has stated in a manifest.
	ChunkBytes int64
	// UnneededBytes is the size of the chunks in the shard, less that of the chunks, in any shard, that
	// count toward its Bytes. The sum over all shards is the size of the chunks that no value needs.
	// It excludes pieces.
	UnneededBytes int64
	// EvictableBytes is the part of Bytes that is only in the cache tier.
	EvictableBytes int64
	// ReplacedBytes is the size of the pieces that are kept only for the readers of replaced values.
	ReplacedBytes int64
	// OpenBytes is the space that open blobs have reserved under the namespace's
	// limit on data that has yet to reach the origin.
	OpenBytes int64

	// DirtyChanges and DirtyBytes are the number and size of the writes that the origin has yet to
	// get. Bytes that several writes share count once. CleanBytes is the size of the values that
	// the origin has too, and that can therefore be evicted.
	DirtyChanges, DirtyBytes, CleanBytes int64
}

// RetainedBytes returns a lower bound on the part of Bytes that no value needs. Such are the chunks that
// a replaced value had taken over by a rename, an append or a multipart blob.
func (u Usage) RetainedBytes() int64 { return max(u.Bytes-u.LogicalBytes, 0) }

// usageTable holds a shard's usage by namespace. It is derived from the stored keys and blob
// records, and rebuilt by Load.
type usageTable struct {
	mu          sync.Mutex
	byNamespace map[uint32]Usage
	copies      map[uint64]uint64 // number of copies that each node stores, by node ID
	// queuedChunks counts, for each blob, the changes that use its chunks.
	queuedChunks map[string]int64
	// owned divides each namespace's EvictableBytes among the owners of the chunks.
	owned map[namespaceOwner]int64
}

// chargedSize returns the bytes that a value with the given stored size counts for, without chunks.
func chargedSize(v engine.Value, stored int) int64 { return int64(stored + len(v.Attributes)) }

// add updates the usage for one key whose value has the given chargedSize. The sign is +1 if the
// key is being stored and -1 if it is being removed.
func (t *usageTable) add(namespace uint32, key []byte, size, sign int64) {
	if layout.IsChunkKey(key) {
		t.update(namespace, Usage{Chunks: 1, ChunkBytes: int64(len(key)) + size, UnneededBytes: size}, sign)
		return
	}
	bytes := int64(len(key)) + size
	t.update(namespace, Usage{Keys: 1, Bytes: bytes, LogicalBytes: bytes}, sign)
}

// addBlob adds a blob's record to the usage if sign is +1, and subtracts it if sign is -1.
func (t *usageTable) addBlob(rec *kvdv1.BlobRecord, sign int64) {
	var u Usage
	if rec.State == stateStored || rec.References > 0 {
		u.Bytes = rec.OwnBytes
	}
	if !layout.IsWriteBackKey(rec.Key) {
		u.UnneededBytes = -u.Bytes
	} else if rec.State == stateReplaced && rec.References == 0 && !rec.Queued {
		u.ReplacedBytes = rec.OwnBytes
	}
	if rec.State == stateOpen || rec.State == stateStored {
		u.LogicalBytes = rec.Size
	}
	if rec.State == stateOpen {
		u.OpenBytes = rec.ReservedBytes
	}
	if rec.Multipart != nil {
		metadata := int64(len(rec.Key)+len(rec.Multipart.GetAttributes())) + rec.PartManifestBytes
		u.Bytes += metadata
		u.LogicalBytes += metadata
	}
	t.update(rec.NamespaceId, u, sign)
}

func (t *usageTable) addBlobs(store *engine.Group) error {
	return store.ScanAux(auxBlob, nil, nil, func(_, value []byte) (bool, error) {
		rec, err := decodeBlob(value)
		if err != nil {
			return false, err
		}
		t.addBlob(rec, +1)
		return true, nil
	})
}

// addPiece adds a piece's record to the usage if sign is +1, and subtracts it if sign is -1.
func (t *usageTable) addPiece(p *kvdv1.Piece, sign int64) {
	t.update(p.NamespaceId, Usage{Pieces: 1, ChunkBytes: cmp.Or(p.Size, int64(p.MaxChunks)*int64(p.ChunkSize))}, sign)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.copies == nil {
		t.copies = map[uint64]uint64{}
	}
	for _, c := range p.Copies {
		t.copies[c.NodeId] += uint64(sign)
		if t.copies[c.NodeId] == 0 {
			delete(t.copies, c.NodeId)
		}
	}
}

func (t *usageTable) addPieces(store *engine.Group) error {
	return scanPieces(store, nil, nil, func(p *kvdv1.Piece) bool {
		t.addPiece(p, +1)
		return true
	})
}

// addChange adds a record of kind auxChange or auxClean to the usage if sign is +1, and subtracts
// it if sign is -1.
func (t *usageTable) addChange(namespace uint32, kind byte, c *kvdv1.Change, sign int64) {
	if kind == auxClean {
		t.update(namespace, Usage{CleanBytes: c.Size}, sign)
		return
	}
	u := Usage{DirtyChanges: 1}
	if isInline(c) && !c.IsPrefix {
		u.DirtyBytes = c.Size
	}
	for _, chunks := range c.Chunks {
		if t.countChunks(string(chunks.BlobId), sign) {
			u.DirtyBytes += chunks.Bytes
		}
	}
	t.update(namespace, u, sign)
}

// countChunks counts the changes whose values include chunks from the blob with the given
// ID. It adds sign (+1 or -1) to the count, and reports whether the count rose from zero or fell to
// zero, so that the caller counts the bytes of shared chunks only once.
func (t *usageTable) countChunks(id string, sign int64) (only bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.queuedChunks == nil {
		t.queuedChunks = map[string]int64{}
	}
	before := t.queuedChunks[id]
	after := before + sign
	t.queuedChunks[id] = after
	if after == 0 {
		delete(t.queuedChunks, id)
	}
	return before == 0 || after == 0
}

// isQueued reports whether a change uses chunks of the blob with the given ID.
func (t *usageTable) isQueued(id []byte) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.queuedChunks[string(id)] > 0
}

// addChanges adds all stored changes to the usage, and records those that await upload in queued.
func (t *usageTable) addChanges(store *engine.Group, queued *queueIndex) error {
	for _, kind := range []byte{auxChange, auxClean} {
		err := store.ScanAux(kind, nil, nil, func(key, value []byte) (bool, error) {
			c := &kvdv1.Change{}
			if err := decodeRecord(value, c); err != nil {
				return false, err
			}
			namespace := binary.BigEndian.Uint32(key)
			t.addChange(namespace, kind, c, +1)
			if kind == auxChange {
				queued.save(namespace, c)
			}
			return true, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *usageTable) update(namespace uint32, change Usage, sign int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byNamespace == nil {
		t.byNamespace = map[uint32]Usage{}
	}
	u := t.byNamespace[namespace]
	u.Keys += sign * change.Keys
	u.Bytes += sign * change.Bytes
	u.LogicalBytes += sign * change.LogicalBytes
	u.Chunks += sign * change.Chunks
	u.Pieces += sign * change.Pieces
	u.ChunkBytes += sign * change.ChunkBytes
	u.UnneededBytes += sign * change.UnneededBytes
	u.EvictableBytes += sign * change.EvictableBytes
	u.ReplacedBytes += sign * change.ReplacedBytes
	u.OpenBytes += sign * change.OpenBytes
	u.DirtyChanges += sign * change.DirtyChanges
	u.DirtyBytes += sign * change.DirtyBytes
	u.CleanBytes += sign * change.CleanBytes
	t.byNamespace[namespace] = u
	if u == (Usage{}) {
		delete(t.byNamespace, namespace)
	}
}

// set replaces the table's contents with those of another, which must not be used again.
func (t *usageTable) set(other *usageTable) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.byNamespace = other.byNamespace
	t.copies = other.copies
	t.queuedChunks = other.queuedChunks
	t.owned = other.owned
}

// Usage returns the shard's usage for a namespace.
func (s *Shard) Usage(namespace uint32) Usage {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	return s.usage.byNamespace[namespace]
}

// NamespacesWithPieces returns, in order, the IDs of the namespaces for which this shard tracks
// pieces.
func (s *Shard) NamespacesWithPieces() (ids []uint32) {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	for id, u := range s.usage.byNamespace {
		if u.Pieces > 0 {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// CopiesByNode returns, by node ID, how many copies each node stores for this shard. It omits nodes
// that have none.
func (s *Shard) CopiesByNode() map[uint64]uint64 {
	s.usage.mu.Lock()
	defer s.usage.mu.Unlock()
	if len(s.usage.copies) == 0 {
		return nil
	}
	return maps.Clone(s.usage.copies)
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

// statWithManifest returns the metadata and stored size of a key's value. It reads the value's data
// only if that is a manifest.
func statWithManifest(r stateReader, namespace uint32, key []byte) (v engine.Value, stored int, ok bool, err error) {
	v, stored, ok, err = r.Stat(namespace, key)
	if v.Flags&layout.FlagManifest != 0 {
		v, ok, err = r.Get(namespace, key)
	}
	return v, stored, ok, err
}

// UsageOf returns how much Usage.Bytes drops at once if a key is deleted, or 0 if the key is absent
// or cannot be read.
func (s *Shard) UsageOf(namespace uint32, key []byte) int64 {
	v, stored, ok, _ := statWithManifest(s.Store, namespace, key)
	if !ok {
		return 0
	}
	bytes := int64(len(key)) + chargedSize(v, stored)
	if _, rec, _ := blobOf(s.Store, v); rec.GetReferences() == 0 {
		bytes += rec.GetOwnBytes()
	}
	return bytes
}
