package client

import (
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// Limits. Sizes are in bytes. A value may have any size.
const (
	MaxKeySize         = 4096 // a key has at least one byte
	MaxContentTypeSize = 255
	MaxMetadataSize    = 2 << 10 // of all names and values together
)

// An Item is a key with one version of its value. Gets and listings return items, and batches take them.
type Item struct {
	// Key aliases the caller's argument, if the call has one for it.
	Key []byte
	// Value is owned by the caller. It aliases the destination of GetInto or GetMany, and is nil in a listing
	// with KeysOnly.
	Value []byte
	// Info has the value's Version, Size and Expires, and in a listing also ModTime, ETag and Dirty.
	Info
	// IsPrefix means that Key is a common prefix and the other fields are zero. See Delimiter.
	IsPrefix bool
	// Handle makes GetMany read this version of an origin's object and no other. It is set in the listings of a
	// revision. It is opaque, and valid in any Client of the namespace.
	Handle []byte
}

// Info describes one version of a value. The caller owns its map.
type Info struct {
	// Version identifies this value among those that the key has had, and is never zero. It is opaque:
	// compare it only for equality, or pass it to IfVersion or Wait. Other keys may have the same version.
	Version uint64
	Size    int64     // in bytes
	Expires time.Time // zero if the value does not expire; see TTL

	// Gets leave the remaining fields zero. Listings have the next three, except that ModTime and ETag are zero
	// if the value was replaced between the listing of its key and the read.

	// ModTime is when the value was written, in whole milliseconds by the clock of a node or the origin,
	// unless the writer chose a time. Clocks can go backward, so it does not order writes.
	ModTime time.Time
	// ETag changes whenever the contents do. Unlike Version, it survives a rename and a restore
	// from backup. It is an opaque string of ASCII letters, digits and hyphens, without the quotes
	// that HTTP requires. Different tags do not imply different contents.
	ETag string
	// Dirty means that the origin does not have this value yet.
	Dirty bool

	// Digest is the big-endian 128-bit XXH3 hash of the contents. It detects accidental
	// differences, not deliberate ones. It is zero if it is unknown, as for an origin's object.
	Digest [16]byte
	// ContentType and Metadata are the value's attributes, as set by the options of those names. For those of
	// an origin's object, use WithAttributes or Reader.Stat.
	ContentType string
	Metadata    map[string]string
	// AttributesUnknown means that they were asked for, but the origin failed to answer.
	AttributesUnknown bool
}

// A Result is the outcome for one key of a batch.
type Result struct {
	// Item always has the Key. After a read it is as Get returns it, and after a write it has the new Version.
	// With ErrTooSmall, it has the Size of the value.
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
