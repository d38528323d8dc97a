package layout

import (
	"encoding/binary"
	"math"
	"math/bits"

	"github.com/zeebo/xxh3"
)

// Version identifies the memory format. Increment it on any change to the format.
const Version = 5

const (
	RecordSize     = 64 // bytes of a control record
	BucketSize     = 64 // bytes of an index bucket
	HeaderSize     = 40 // bytes of an object before its key
	SlotsPerBucket = 7

	// MaxKeySize is the maximum key length in bytes.
	MaxKeySize = 4096
	// MaxObjectSize is the maximum size in bytes of an object, as computed by StoredSize.
	MaxObjectSize = 16 << 20

	// BulkSize is the minimum size in bytes at which a value is kept in memory only by its shard's
	// leader. Without copies on followers, the cluster's memory holds more distinct values.
	BulkSize = 8 << 10

	// Unit is the granularity in bytes of the offset in an index slot.
	Unit = 8
	// MaxRegionSize is the size in bytes of the largest region an index slot can address.
	MaxRegionSize = (1 << 24) * Unit
	// MaxRegion is the largest region ID. Data regions start at 1; region 0 is the control table.
	MaxRegion = 1<<16 - 1

	// MaxShard is the largest shard number that a KeyTag can hold.
	MaxShard = 1<<16 - 1

	// RetiredTerm marks the control record of a removed replica. It is higher than any real term,
	// so the replica never counts toward a read's quorum.
	RetiredTerm = math.MaxUint64
)

// KeyHash is the 128-bit hash of a key: Lo chooses the shard, Hi the bucket and
// the fingerprint.
type KeyHash struct{ Lo, Hi uint64 }

// HashKey returns the 128-bit XXH3 hash of key with the cluster's seed. All write-back keys of a
// namespace have the same Lo; see WriteBackPrefix. Its catalog, head and indexes have that Lo too,
// so that the namespace depends on one shard.
func HashKey(seed uint64, key []byte) KeyHash {
	h := xxh3.Hash128Seed(key, seed)
	switch {
	case IsWriteBackKey(key):
		h.Lo = xxh3.HashSeed(key[:writtenHeaderSize], seed)
	case hasCatalogHeader(key):
		namespace := binary.BigEndian.Uint32(key[len(catalogPrefix):])
		h.Lo = xxh3.HashSeed(WatermarkKey(namespace), seed)
	}
	return KeyHash{Lo: h.Lo, Hi: h.Hi}
}

// Shard returns the key's shard number, from 1 to the given shard count.
func (h KeyHash) Shard(shards uint32) uint32 {
	hi, _ := bits.Mul64(h.Lo, uint64(shards))
	return uint32(hi) + 1
}

// HomeBucket returns the key's first bucket in a table with the given number of home buckets.
func (h KeyHash) HomeBucket(buckets uint32) uint32 {
	hi, _ := bits.Mul64(h.Hi, uint64(buckets))
	return uint32(hi)
}

// Fingerprint returns the part of the hash that is stored in an index slot.
func (h KeyHash) Fingerprint() uint16 { return uint16(h.Hi) }

// KeyTag identifies a key in a client's report of its reads. From the high end, it holds the high
// 32 bits of KeyHash.Hi, a 16-bit shard number and the fingerprint, which suffice to find the key's
// slot in nearly all cases.
type KeyTag uint64

// Tag returns the tag of a key in the index of the given shard.
func (h KeyHash) Tag(shard uint32) KeyTag { return KeyTag(h.Hi&^0xffff0000 | uint64(shard<<16)) }

// Shard returns the shard number in the tag.
func (t KeyTag) Shard() uint32 { return uint32(t) >> 16 }

// mix folds v into h. Source: the finalizer of SplitMix64 (Steele, Lea, Flood).
func mix(h, v uint64) uint64 {
	h ^= v
	h += 0x9e3779b97f4a7c15
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}
