package layout

import (
	"encoding/binary"
	"slices"
)

const (
	// MaxEvictableInline is the size in bytes of the largest value that stays in its record in a namespace that
	// evicts. A larger value, such as an embedding, goes to an owner, so that cache nodes add room for it. For a
	// smaller one, that would save the servers little, since its record with a manifest takes a few hundred bytes.
	MaxEvictableInline = 1 << 10
	// MaxEvictableChunks limits the chunks of a value in such a namespace, so that its manifest fits in a log entry.
	MaxEvictableChunks = 33 << 10
	// MaxPutBytes limits the size of the chunks that one request passes to their owner.
	MaxPutBytes = 2 * ChunkSize
	// OwnerChunks is the number of consecutive chunks of a value that go to one owner. A value is lost with any
	// of its chunks, so spreading it over more nodes would only make the failure of one node cost more values.
	OwnerChunks = 64
	// MaxMissingKeyBytes limits the total length of the keys in one report of missing chunks, so that one log
	// entry can remove all of their records.
	MaxMissingKeyBytes = 512 << 10

	receiptSize = 16
)

// A Receipt is a node's answer to the put of a chunk.
type Receipt struct {
	Owner uint64 // the node's ID
	// Nonce is a random number that the node has chosen. As a part of the chunk's name, it keeps anyone, even
	// the same writer, from storing other bytes under that name.
	Nonce uint64
}

// An EvictableChunk identifies a chunk of a value in a namespace that evicts.
type EvictableChunk struct {
	Key   string // of the value
	Value ValueID
	Index int64
	Size  int
	Receipt
}

// Evictable reports whether m describes a value whose chunks are only in the caches of their owners.
func (m Manifest) Evictable() bool { return m.Receipts != nil }

// EvictableChunk returns chunk i of the evictable value that has the given key.
func (m Manifest) EvictableChunk(key string, i int64) EvictableChunk {
	return EvictableChunk{Key: key, Value: m.ID, Index: i, Size: m.ChunkLen(i), Receipt: m.Receipts[i]}
}

// Names reports whether c is one of the chunks of m, the manifest of c's key.
func (m Manifest) Names(c EvictableChunk) bool {
	return c.Index >= 0 && c.Index < int64(len(m.Receipts)) && m.EvictableChunk(c.Key, c.Index) == c
}

// EvictableID returns the ID of an evictable value, given a random ID that its writer has chosen. Nodes derive it
// from the authenticated caller, so nobody can commit chunks that were put by another client or for another key.
func (s CacheScope) EvictableID(writer string, key []byte, writeID ValueID) ValueID {
	id := s.name(evictableName, 0, key, string(writeID[:])+writer)
	binary.BigEndian.PutUint32(id[:], id.Shard()) // clears piecesFlag
	return id
}

// EvictableKey returns the name under which nodes cache a chunk.
func (s CacheScope) EvictableKey(c EvictableChunk) CacheKey {
	version := c.append(c.Value[:])
	id := s.name(evictableChunkName, uint64(c.Size), []byte(c.Key), string(version))
	return MakeCacheKey(id, c.Index)
}

func (r Receipt) append(b []byte) []byte {
	b = binary.LittleEndian.AppendUint64(b, r.Owner)
	return binary.LittleEndian.AppendUint64(b, r.Nonce)
}

// withReceipts completes the manifest of an evictable value by decoding its receipts.
func (m Manifest) withReceipts(b []byte) (Manifest, error) {
	if m.ChunkSize > ChunkSize || m.Chunks() > MaxEvictableChunks || int64(len(b)) != m.Chunks()*receiptSize {
		return Manifest{}, errManifest
	}
	m.Receipts = make([]Receipt, 0, m.Chunks())
	for encoded := range slices.Chunk(b, receiptSize) {
		r := Receipt{Owner: binary.LittleEndian.Uint64(encoded), Nonce: binary.LittleEndian.Uint64(encoded[8:])}
		if r.Owner == 0 {
			return Manifest{}, errManifest
		}
		m.Receipts = append(m.Receipts, r)
	}
	return m, nil
}
