package index

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc64"
	"math/bits"
	"strings"
	"unicode/utf8"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/storage/layout"
)

// ErrDamaged means that an index is truncated, fails a checksum or contradicts itself.
var ErrDamaged = errors.New("index is damaged")

// ErrInvalidEntry means that an entry exceeds a limit of the format.
var ErrInvalidEntry = errors.New("a listing cannot hold the object")

// Entry describes one version of an origin object.
type Entry struct {
	Key     string
	Size    int64 // in bytes
	ModTime int64 // in Unix milliseconds, or zero if unknown
	Version string
}

// check returns an error unless the format can hold e.
func (e Entry) check() error {
	switch {
	case !utf8.ValidString(e.Key):
		return e.invalid("its key is not UTF-8")
	case len(e.Key) > maxFieldSize:
		return e.invalid("its key has %d bytes, and the limit is %d", len(e.Key), maxFieldSize)
	case len(e.Version) > maxFieldSize:
		return e.invalid("its version has %d bytes, and the limit is %d", len(e.Version), maxFieldSize)
	case e.Size < 0:
		return e.invalid("its size is %d", e.Size)
	}
	return nil
}

func (e Entry) invalid(reason string, args ...any) error {
	return fmt.Errorf("%w %.256q: %s", ErrInvalidEntry, e.Key, fmt.Sprintf(reason, args...))
}

// IsMarker reports whether e is a directory marker: an object whose key ends in a slash, and that only
// says that the directory exists. A marker has no position and does not count as an object.
func (e Entry) IsMarker() bool { return strings.HasSuffix(e.Key, "/") }

// SameObject reports whether e and other have the same key and contents. It ignores their times.
func (e Entry) SameObject(other Entry) bool {
	sameContent := layout.ContentVersion(e.Version) == layout.ContentVersion(other.Version)
	return e.Key == other.Key && e.Size == other.Size && sameContent
}

// Summary describes a set of entries. It depends only on their URLs, sizes and content versions,
// so equal sets have equal summaries however they are stored.
//
// The hash is the sum of the entries' 128-bit hashes (AdHash; Bellare and Micciancio, 1997). It
// detects accidental differences, not ones that a writer of the origin has constructed.
type Summary struct {
	Objects int64
	Bytes   int64
	Skipped int64     // see [SkippedEntry]
	Hash    [2]uint64 // low word first
}

// Add returns the summary of the union of two disjoint sets.
func (s Summary) Add(t Summary) Summary {
	low, carry := bits.Add64(s.Hash[0], t.Hash[0], 0)
	high, _ := bits.Add64(s.Hash[1], t.Hash[1], carry)
	return Summary{s.Objects + t.Objects, s.Bytes + t.Bytes, s.Skipped + t.Skipped, [2]uint64{low, high}}
}

// Digest returns the hash as 32 hexadecimal digits.
func (s Summary) Digest() string { return fmt.Sprintf("%016x%016x", s.Hash[1], s.Hash[0]) }

// sub returns the summary of a set without its subset t.
func (s Summary) sub(t Summary) Summary {
	low, borrow := bits.Sub64(s.Hash[0], t.Hash[0], 0)
	high, _ := bits.Sub64(s.Hash[1], t.Hash[1], borrow)
	return Summary{s.Objects - t.Objects, s.Bytes - t.Bytes, s.Skipped - t.Skipped, [2]uint64{low, high}}
}

// A urlHash is the CRC of the start of a URL. It can be extended, so the hash of an object's URL does
// not depend on where the base ends and the key begins.
type urlHash uint64

var crcTable = crc64.MakeTable(crc64.ECMA)

func hashURL(url string) urlHash { return urlHash(0).extend(url) }

func (h urlHash) extend(s string) urlHash {
	return urlHash(crc64.Update(uint64(h), crcTable, []byte(s)))
}

func (e Entry) summary(base urlHash) Summary {
	b := make([]byte, 0, 256)
	b = binary.LittleEndian.AppendUint64(b, uint64(base.extend(e.Key)))
	if e.IsSkipped() {
		h := xxh3.Hash128(b)
		return Summary{Skipped: 1, Hash: [2]uint64{h.Lo, h.Hi}}
	}
	b = binary.AppendUvarint(b, uint64(e.Size))
	b = append(b, layout.ContentVersion(e.Version)...)
	h := xxh3.Hash128(b)
	if e.IsMarker() {
		return Summary{Hash: [2]uint64{h.Lo, h.Hi}}
	}
	return Summary{Objects: 1, Bytes: e.Size, Hash: [2]uint64{h.Lo, h.Hi}}
}

// maxKey sorts after every key, because keys are UTF-8.
const maxKey = "\xff"

// End returns a string that sorts after all keys with the prefix and before all greater keys.
func End(prefix string) string { return prefix + maxKey }
