package client

import (
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Limits. Sizes are in bytes. A value may have up to 5 TiB.
const (
	MaxKeySize         = 4096 // a key has at least one byte
	MaxContentTypeSize = 255
	MaxMetadataSize    = 2 << 10 // of all names and values together
)

// An Item is a key with one version of its value. Gets and listings return items, and batch calls
// such as [Client.GetMany] take items as their argument.
type Item struct {
	// Key aliases the key that the caller passed, if the call takes a key for this item.
	Key []byte
	// Value is owned by the caller. If GetInto or GetMany has stored the value in the caller's
	// buffer, Value aliases that buffer. Value is nil in a listing with KeysOnly.
	Value []byte
	// Info has the value's Version, Size and Expires. In a listing, it also has ModTime, ETag and
	// Dirty.
	Info
	// IsPrefix means that Key is a common prefix and the other fields are zero. See Delimiter.
	IsPrefix bool
	// Handle makes GetMany read exactly this version of an origin's object. It is set in the
	// listings of a revision. A handle is opaque, and is valid in any Client of the namespace.
	Handle []byte
}

// Info describes one version of a value. The caller owns the Metadata map.
type Info struct {
	// Version identifies this value among the values that the key has had, and is never zero. It is
	// opaque: compare it only for equality, or pass it to IfVersion or Wait. For example, do not
	// assume that a greater version is newer. Different keys may have the same version.
	Version uint64
	Size    int64     // in bytes
	Expires time.Time // zero if the value does not expire; see TTL

	// Gets leave the remaining fields zero. Listings set ModTime, ETag and Dirty. However, ModTime
	// and ETag are zero if the value was replaced after its key was listed and before the value
	// was read.

	// ModTime is when the value was written, in whole milliseconds, by the clock of a node or of
	// the origin. A writer can also choose the time with the option ModTime. Clocks can go
	// backward, so do not use ModTime to order writes.
	ModTime time.Time
	// ETag changes whenever the contents change, but different ETags do not imply different
	// contents. Unlike Version, the ETag stays the same after a rename or a restore from backup. It
	// is an opaque string of ASCII letters, digits and hyphens, without the quotes that HTTP
	// requires.
	ETag string
	// Dirty means that the origin does not have this value yet.
	Dirty bool

	// Digest is the big-endian 128-bit XXH3 hash of the contents. It detects accidental
	// differences, but not deliberate ones. Digest is zero if the hash is unknown, as it is for an
	// origin's object.
	Digest [16]byte
	// ContentType and Metadata are the value's attributes, which a writer sets with the options of
	// the same names. To get the attributes of an origin's object, use WithAttributes or
	// Reader.Stat.
	ContentType string
	Metadata    map[string]string
	// AttributesUnknown means that the caller asked for the attributes, but the origin failed to
	// answer.
	AttributesUnknown bool
}

// A Result is the outcome for one key of a batch.
type Result struct {
	// Item always has the Key. After a successful read, Item has the same fields as a result of
	// Get. After a successful write, it has the new Version. If Err is ErrTooSmall, Size is the
	// number of bytes that the value needs.
	Item
	Err error
}

func (it *Item) setValue(v *kvd.Value) {
	it.Value = v.Data
	it.Version = v.Version
	it.Size = int64(len(v.Data))
	it.Expires = v.Expires
}

func itemOf(it *kvd.Item) Item {
	info := Info{
		Version: it.Version,
		Size:    it.Size,
		Expires: it.Expires,
		ModTime: it.ModTime,
		ETag:    it.ETag,
		Dirty:   it.Dirty,
	}
	return Item{Key: it.Key, Value: it.Value, Info: info, IsPrefix: it.IsPrefix, Handle: it.Handle}
}

func infoOf(info kvd.Info) Info {
	return Info{
		Version:           info.Version,
		Size:              info.Size,
		Expires:           info.Expires,
		ModTime:           info.ModTime,
		ETag:              info.ETag,
		Dirty:             info.Dirty,
		Digest:            info.Digest,
		ContentType:       info.ContentType,
		Metadata:          info.Metadata,
		AttributesUnknown: info.AttributesUnknown,
	}
}

// described returns the public form of a description, which may accompany an error.
func described(info kvd.Info, err error) (Info, error) { return infoOf(info), err }

// convert applies f to each element.
func convert[From, To any](from []From, f func(*From) To) []To {
	to := make([]To, len(from))
	for i := range from {
		to[i] = f(&from[i])
	}
	return to
}
