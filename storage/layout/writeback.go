package layout

import "encoding/binary"

// WriteBackPrefix starts the stored key of everything that is written to a namespace with an origin. The
// namespace's ID follows, and then the name of the object. Only the ID chooses the shard (see HashKey),
// so that one log orders all writes to the namespace.
//
// The value of a write-back key is an ordinary one, a stub or a tombstone. A stub is the manifest of the
// origin object that has the value's bytes. A tombstone is [Tombstone].
const WriteBackPrefix = "\x00written"

const writtenHeaderSize = len(WriteBackPrefix) + 4

// WriteBackKey returns the stored key for an object's name, or for a prefix of names.
func WriteBackKey(namespace uint32, name []byte) []byte {
	key := append(make([]byte, 0, writtenHeaderSize+len(name)), WriteBackPrefix...)
	return append(binary.BigEndian.AppendUint32(key, namespace), name...)
}

// IsWriteBackKey reports whether key has the form that WriteBackKey returns.
func IsWriteBackKey(key []byte) bool {
	return len(key) >= writtenHeaderSize && string(key[:len(WriteBackPrefix)]) == WriteBackPrefix
}

// WriteBackName returns the name in a write-back key. The result aliases key.
func WriteBackName(key []byte) []byte { return key[writtenHeaderSize:] }

// WatermarkKey returns the key of a namespace's watermark: a log index such that no write or delete at or
// below it is still dirty. The key precedes all other write-back keys.
func WatermarkKey(namespace uint32) []byte { return WriteBackKey(namespace, nil) }

// EncodeWatermark returns the value of a WatermarkKey.
func EncodeWatermark(index uint64) []byte { return binary.AppendUvarint(nil, index) }

// DecodeWatermark is the inverse of EncodeWatermark. It returns zero for an empty value.
func DecodeWatermark(value []byte) uint64 {
	index, _ := binary.Uvarint(value)
	return index
}

// Tombstone returns the value of a deleted key: the manifest of an origin object without a version.
func Tombstone() Manifest { return Manifest{ChunkSize: ChunkSize, InOrigin: true} }

// IsTombstone reports whether m, the value of a write-back key, stands for a deleted one.
func (m Manifest) IsTombstone() bool { return m.InOrigin && m.OriginVersion == "" }
