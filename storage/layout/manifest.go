package layout

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/zeebo/xxh3"
)

const (
	// ChunkSize is the default size of a chunk in bytes. It is a multiple of the page size and
	// leaves space for the header, key and block checksums within the 1 MiB size class.
	ChunkSize = 1<<20 - 4096

	// ChunkPrefix starts the key of every chunk. Keys with this prefix are reserved and sort after
	// all other keys.
	ChunkPrefix = "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff" +
		"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"

	chunkKeySize    = len(ChunkPrefix) + len(ValueID{}) + 8
	manifestFormat  = 1
	cachedFormat    = 2
	composedFormat  = 3
	borrowedFormat  = 4
	evictableFormat = 5
	manifestSize    = 45
	cachedSize      = 29 // size of an origin object's manifest, excluding its version string
	// maxValueSize keeps offset arithmetic from overflowing.
	maxValueSize = 1 << 60
)

// ValueID identifies the chunks of one large value. It is never reused for different contents.
type ValueID [16]byte

// Shard returns the shard that tracks the value's blob.
func (id ValueID) Shard() uint32 { return binary.BigEndian.Uint32(id[:]) &^ piecesFlag }

// Digest returns the 128-bit XXH3 hash of a value.
func Digest(value []byte) [16]byte { return xxh3.Hash128(value).Bytes() }

// Manifest describes a value that is stored as immutable chunks. It is the value of an object that
// has FlagManifest.
//
// A plain value consists of the chunks of ID, in order. A composed value consists of Extents, which
// may name the chunks of other blobs. SpanAt, Spans and Slice work for both.
type Manifest struct {
	Size      int64 // length of the value in bytes
	ChunkSize int   // length of every chunk but the last; zero for a composed value
	ID        ValueID
	Digest    [16]byte  // hash of the whole value, or zero if it is unknown
	Extents   []Extent  // nil for a plain value; set by Compose
	Receipts  []Receipt // one for each chunk of an evictable value, and otherwise nil

	// These fields are set only for an origin object.
	InOrigin      bool
	OriginVersion string
	// OriginKey is the object's key if that is not the value's own: the value is a copy that the origin
	// has yet to make.
	OriginKey string
}

// Cached reports whether m describes an origin object, whose chunks are not replicated.
func (m Manifest) Cached() bool { return m.InOrigin }

// Chunks returns the number of chunks of a plain value.
func (m Manifest) Chunks() int64 { return (m.Size + int64(m.ChunkSize) - 1) / int64(m.ChunkSize) }

// ChunkLen returns the length in bytes of chunk i of a plain value.
func (m Manifest) ChunkLen(i int64) int {
	return int(min(int64(m.ChunkSize), m.Size-i*int64(m.ChunkSize)))
}

// Encode returns the stored form of m: a format byte followed by the fields that apply, in order.
func (m Manifest) Encode() []byte {
	b := append(make([]byte, 0, manifestSize+len(m.OriginVersion)+len(m.Extents)*extentSize), manifestFormat)
	b = binary.LittleEndian.AppendUint64(b, uint64(m.Size))
	b = appendChunkSize(b, m.ChunkSize)
	b = append(b, m.ID[:]...)
	if m.OriginKey != "" {
		b[0] = borrowedFormat
		return append(appendString(b, m.OriginKey), m.OriginVersion...)
	}
	if m.Cached() {
		b[0] = cachedFormat
		return append(b, m.OriginVersion...)
	}
	b = append(b, m.Digest[:]...)
	if m.Extents != nil {
		b[0] = composedFormat
	}
	for _, e := range m.Extents {
		b = e.append(b)
	}
	if m.Evictable() {
		b[0] = evictableFormat
	}
	for _, r := range m.Receipts {
		b = r.append(b)
	}
	return b
}

// appendChunkSize encodes a size that does not fit as one that DecodeManifest rejects.
func appendChunkSize(b []byte, size int) []byte {
	return binary.LittleEndian.AppendUint32(b, uint32(min(uint64(size), math.MaxUint32)))
}

var errManifest = errors.New("manifest is truncated or has an unsupported format")

// DecodeManifest decodes and validates a manifest.
func DecodeManifest(b []byte) (Manifest, error) {
	var m Manifest
	switch {
	case len(b) > manifestSize && b[0] == composedFormat:
		return decodeComposed(b)
	case len(b) == manifestSize && b[0] == manifestFormat, len(b) > manifestSize && b[0] == evictableFormat:
		m.Digest = [16]byte(b[29:])
	case len(b) >= cachedSize && b[0] == cachedFormat:
		m.InOrigin = true
		m.OriginVersion = string(b[cachedSize:])
	case len(b) > cachedSize && b[0] == borrowedFormat:
		length, n := binary.Uvarint(b[cachedSize:])
		if n <= 0 || length == 0 || length > uint64(len(b)-cachedSize-n) || n != len(binary.AppendUvarint(nil, length)) {
			return Manifest{}, errManifest
		}
		names := string(b[cachedSize+n:])
		m.InOrigin = true
		m.OriginKey = names[:length]
		m.OriginVersion = names[length:]
	default:
		return Manifest{}, errManifest
	}
	size := binary.LittleEndian.Uint64(b[1:])
	chunkSize := binary.LittleEndian.Uint32(b[9:])
	if size > maxValueSize || chunkSize == 0 || chunkSize > MaxObjectSize {
		return Manifest{}, fmt.Errorf("manifest has invalid size %d or chunk size %d", size, chunkSize)
	}
	m.Size = int64(size)
	m.ChunkSize = int(chunkSize)
	m.ID = ValueID(b[13:])
	if b[0] == evictableFormat {
		return m.withReceipts(b[manifestSize:])
	}
	return m, nil
}

// ChunkKey returns the key of a value's chunk.
func ChunkKey(id ValueID, index int64) []byte {
	key := append(make([]byte, 0, chunkKeySize), ChunkPrefix...)
	return binary.BigEndian.AppendUint64(append(key, id[:]...), uint64(index))
}

// IsChunkKey reports whether key is in the range that is reserved for chunks.
func IsChunkKey(key []byte) bool {
	return len(key) >= len(ChunkPrefix) && string(key[:len(ChunkPrefix)]) == ChunkPrefix
}

// ParseChunkKey is the inverse of ChunkKey.
func ParseChunkKey(key []byte) (id ValueID, index int64, ok bool) {
	if len(key) != chunkKeySize || !IsChunkKey(key) {
		return id, 0, false
	}
	return ValueID(key[len(ChunkPrefix):]), int64(binary.BigEndian.Uint64(key[chunkKeySize-8:])), true
}
