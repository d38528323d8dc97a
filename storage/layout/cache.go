package layout

import "encoding/binary"

// A request to a node's cache may name at most MaxCacheBatch keys or chunks, and may load at most
// MaxFetchBytes of chunks.
const (
	MaxCacheBatch = 1024
	MaxFetchBytes = 4 << 20
)

// LocalShard is the shard number of a node's chunk index, which holds the objects with FlagLocal.
const LocalShard = 0

// CacheKey is the key of an origin object's chunk in a node's chunk index and disk tier.
type CacheKey [24]byte

// MakeCacheKey returns the key of an object's chunk.
func MakeCacheKey(id ValueID, index int64) (k CacheKey) {
	binary.BigEndian.PutUint64(k[copy(k[:], id[:]):], uint64(index))
	return k
}

// Weight ranks a node for rendezvous hashing (Thaler and Ravishankar, 1998): the live node with the
// highest weight owns the key.
func (h KeyHash) Weight(node uint64) uint64 { return mix(h.Lo, mix(0, node)) }
