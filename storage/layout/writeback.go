package layout

import (
	"bytes"
	"encoding/binary"
	"strings"
)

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

// nameTerminator is a character that no name has (see CheckPath), and with which every name is taken to end.
const nameTerminator = "\x00"

// ExactPrefix returns the prefix that selects one name, but no longer ones. A writer can declare it in place
// of a directory, and can flush it. It overlaps only the prefixes of the name, so code that compares two
// prefixes needs no special case. Code that compares a name with a prefix must use [NameHasPrefix].
func ExactPrefix(name string) string { return name + nameTerminator }

// CutExactPrefix returns the name of an [ExactPrefix] and true, or any other prefix and false.
func CutExactPrefix(prefix string) (string, bool) { return strings.CutSuffix(prefix, nameTerminator) }

// NameHasPrefix reports whether a name has a prefix, which may be an [ExactPrefix].
func NameHasPrefix[S string | []byte](name, prefix S) bool {
	if len(prefix) <= len(name) {
		return string(name[:len(prefix)]) == string(prefix)
	}
	return string(prefix[:len(name)]) == string(name) && string(prefix[len(name):]) == nameTerminator
}

// WatermarkKey returns the key of a namespace's watermark: a log index such that no write or delete at or
// below it is still dirty. The key precedes all other write-back keys.
func WatermarkKey(namespace uint32) []byte { return WriteBackKey(namespace, nil) }

// IsMetadataKey reports whether key is that of some namespace's catalog, head, indexes or watermarks.
func IsMetadataKey(key []byte) bool {
	return hasCatalogHeader(key) || (IsWriteBackKey(key) && len(WriteBackName(key)) == 0)
}

// Watermarks is the value of a WatermarkKey. It is a sequence of watermarks in ascending order, each
// with the directory that it applies to: a varint log index, a varint length, and the name. The last
// one has the empty name, and so applies to all keys that the others do not.
type Watermarks []byte

// A DirectoryWatermark is the watermark of the writers that have declared a directory.
type DirectoryWatermark struct {
	Directory string
	Index     uint64
}

// maxWatermarksSize is the size beyond which the remaining directories share their lowest watermark,
// because every upload rewrites the value.
const maxWatermarksSize = 6 << 10

// EncodeWatermarks encodes the watermarks of some directories, which must be in ascending order, and
// that of all other keys.
func EncodeWatermarks(directories []DirectoryWatermark, others uint64) (w Watermarks) {
	for _, d := range directories {
		if len(w) >= maxWatermarksSize {
			return w.add("", d.Index)
		}
		w = w.add(d.Directory, d.Index)
	}
	return w.add("", others)
}

func (w Watermarks) add(directory string, index uint64) Watermarks {
	w = binary.AppendUvarint(w, index)
	w = binary.AppendUvarint(w, uint64(len(directory)))
	return append(w, directory...)
}

// Under returns a log index such that no write or delete at or below it is still dirty if its name has
// a prefix. It returns zero if w is empty or malformed.
func (w Watermarks) Under(prefix []byte) uint64 {
	for {
		index, n := binary.Uvarint(w)
		if n <= 0 {
			return 0
		}
		w = w[n:]
		length, n := binary.Uvarint(w)
		if n <= 0 || length > uint64(len(w)-n) {
			return 0
		}
		directory := w[n:][:length]
		if bytes.HasPrefix(prefix, directory) || bytes.HasPrefix(directory, prefix) {
			return index
		}
		w = w[n:][length:]
	}
}

// DecodeWatermark returns the lowest of some Watermarks, which is that of the whole namespace.
func DecodeWatermark(value []byte) uint64 { return Watermarks(value).Under(nil) }

// Tombstone returns the value of a deleted key: the manifest of an origin object without a version.
func Tombstone() Manifest { return Manifest{ChunkSize: ChunkSize, InOrigin: true} }

// IsTombstone reports whether m, the value of a write-back key, stands for a deleted one.
func (m Manifest) IsTombstone() bool { return m.InOrigin && m.OriginVersion == "" }
