package client

import (
	"cmp"
	"fmt"
	"maps"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// Value is the result of a get.
type Value struct {
	// Data is owned by the caller. After GetInto, it aliases the destination if the value fit.
	Data []byte
	// Version identifies this value among those that the key has had, and is never zero. It is opaque:
	// compare it only for equality, or pass it to [IfVersion].
	Version uint64
	// Expires is the expiry time, or zero if the value does not expire.
	Expires time.Time
}

// Result is the outcome for one key of a GetMany.
type Result struct {
	Value  Value
	Offset int // position of Value.Data in the slice passed to GetMany
	Err    error
}

// ReadOption configures a read. It is a struct rather than a function to avoid allocation.
type ReadOption struct {
	consistency Consistency
	attributes  bool
	prefix      string
}

// WithAttributes makes [Client.Stat] return the attributes of an origin object too. Listings do not have
// them, so unless the cluster has recently read the object, the first call takes a request to the origin.
func WithAttributes() ReadOption { return ReadOption{attributes: true} }

// WithConsistency overrides Config.Consistency for one read.
func WithConsistency(l Consistency) ReadOption { return ReadOption{consistency: l} }

// WriteOption configures a write.
type WriteOption struct {
	ifAbsent  bool
	ifVersion uint64
	explicit  bool  // an origin must meet the condition exactly
	log       *bool // nil selects the call's default
	ttl       time.Duration

	contentType string
	metadata    map[string]string
	headers     map[string]string
	modTime     time.Time

	ifSourceVersion uint64
	reservation     *lock.Reservation
	orderedByCommit bool
}

// copyOptions merges opts. A later option overrides an earlier one.
func copyOptions(opts []WriteOption) object.CopyOptions {
	var o object.CopyOptions
	for _, p := range opts {
		o.IfAbsent = o.IfAbsent || p.ifAbsent
		o.IfVersion = cmp.Or(p.ifVersion, o.IfVersion)
		o.InOrigin = o.InOrigin || p.explicit
		o.IfSourceVersion = cmp.Or(p.ifSourceVersion, o.IfSourceVersion)
		o.Reservation = cmp.Or(p.reservation, o.Reservation)
		o.OrderedByCommit = o.OrderedByCommit || p.orderedByCommit
		o.Log = cmp.Or(p.log, o.Log)
		o.TTL = cmp.Or(p.ttl, o.TTL)
		o.Attributes.ContentType = cmp.Or(p.contentType, o.Attributes.ContentType)
		if p.metadata != nil {
			o.Attributes.Metadata = maps.Clone(p.metadata) // a Writer uses it after the call has returned
		}
		if p.headers != nil {
			o.Attributes.Headers = maps.Clone(p.headers)
		}
		if !p.modTime.IsZero() {
			o.ModTime = p.modTime
		}
	}
	return o
}

// writeOptions is like copyOptions for an operation that has no source.
func writeOptions(op string, opts []WriteOption) (object.WriteOptions, error) {
	o := copyOptions(opts)
	if o.IfSourceVersion != 0 {
		return o.WriteOptions, fmt.Errorf("%s: %w: IfSourceVersion can be used only with Copy and Rename", op, ErrInvalid)
	}
	return o.WriteOptions, nil
}

// IfAbsent makes a put fail with [ErrConflict] if the key exists. It is IfVersion(0).
func IfAbsent() WriteOption { return IfVersion(0) }

// IfVersion makes a write fail with [ErrConflict] unless the key has the given version, or is absent if
// that is zero. In a namespace that [Client.WritesBack], the upload has the same condition: if another
// program has changed or deleted the object in the origin, uploads stop until "kvctl resolve". If the
// bucket rejects or ignores conditions, a cluster still enforces them among its clients, but misses
// a change that another program makes at the moment of the upload. Without a cluster, the write
// then fails with [ErrOrigin], except that a delete whose condition is ignored logs a warning.
func IfVersion(version uint64) WriteOption {
	o := IfUnchanged(version)
	o.explicit = true
	return o
}

// IfUnchanged is like [IfVersion], but stops uploads only to save another program's bytes from a put that
// derives from the given version. A put succeeds if the origin's object is gone, and a delete leaves a newer
// object in place. Version zero guards only against the cluster's other clients. Use IfUnchanged for the steps
// of a read-modify-write.
func IfUnchanged(version uint64) WriteOption {
	return WriteOption{ifVersion: version, ifAbsent: version == 0}
}

// AsLog sets whether a value is a log, which by default only those of [Client.Append] and
// [Client.OpenAppend] are. It matters only in a namespace that [Client.WritesBack].
//
// The origin gets the newest version of a log about every 30 seconds, and at once for a flush or a
// later delete. Later puts of other keys do not wait for it.
func AsLog(log bool) WriteOption { return WriteOption{log: &log} }

// TTL sets the value's time to live, rounded up to a millisecond. Zero selects the namespace's
// default. Expiry depends on clocks and is not linearizable.
func TTL(d time.Duration) WriteOption { return WriteOption{ttl: d} }

// Item describes a key. List returns items, whose slices the caller owns, and GetMany reads them.
type Item struct {
	Key     []byte
	Value   []byte // nil with KeysOnly
	Version uint64
	Size    int64     // size of the value in bytes
	Expires time.Time // zero if the value does not expire
	// ModTime and ETag are as in [Info]. Without KeysOnly, they are zero if the value that was read
	// may not be the one that was listed.
	ModTime time.Time
	ETag    string
	Dirty   bool // as in [Info]
	// WriteOrder increases with each write to a namespace that [Client.WritesBack]. It is zero for a
	// value that was only found in the origin, and in other namespaces.
	WriteOrder uint64
	// IsPrefix means that Key is a common prefix and the other fields are zero. See [Delimiter].
	IsPrefix bool
	// Handle makes [Client.GetMany] read this version of an origin object and no other. It is opaque,
	// and valid in any Client of the namespace. It is empty in a replicated namespace.
	Handle []byte
}

// ListOption configures a List call.
type ListOption struct {
	keysOnly    bool
	startAfter  []byte
	delimiter   []byte
	limit       int
	skipped     *Skipped
	consistency Consistency
}

// KeysOnly omits values from the results.
func KeysOnly() ListOption { return ListOption{keysOnly: true} }

// StartAfter lists only keys greater than key, which must not be modified during the iteration.
func StartAfter(key []byte) ListOption { return ListOption{startAfter: key} }

// Delimiter lists keys like a directory. Keys that contain d after the listed prefix are replaced
// by one item for each common prefix up to and including d.
func Delimiter(d []byte) ListOption { return ListOption{delimiter: d} }

// Limit ends the list after n items.
func Limit(n int) ListOption { return ListOption{limit: n} }

// Skipped describes the names in an origin that a listing omits because kvd cannot serve them: names that are
// not valid keys, symbolic links that cannot be followed, and special files. Directory markers do not count,
// and a directory may count as one name.
type Skipped struct {
	Count   int64
	Example string // names one of them, and says why it is omitted
}

// CountSkipped adds to *s the names that the listing passes over. A listing that ends early, or starts after a
// key, may also count some just outside its range.
func CountSkipped(s *Skipped) ListOption { return ListOption{skipped: s} }

// ListConsistency overrides Config.Consistency for one List call.
func ListConsistency(l Consistency) ListOption { return ListOption{consistency: l} }
