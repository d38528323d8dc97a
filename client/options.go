package client

import (
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// ReadOption configures a read. It is a struct rather than a function to avoid allocation.
type ReadOption struct{ core core.ReadOption }

// WithAttributes makes [Client.Stat] return the attributes of an origin object too. Listings do not have
// them, so unless the cluster has recently read the object, the first call takes a request to the origin.
func WithAttributes() ReadOption { return ReadOption{core.WithAttributes()} }

// WithConsistency overrides Config.Consistency for one read.
func WithConsistency(l Consistency) ReadOption { return ReadOption{core.WithConsistency(l)} }

// WriteOption configures a write.
type WriteOption struct{ core core.WriteOption }

// IfAbsent makes a put fail with [ErrConflict] if the key exists. It is IfVersion(0).
func IfAbsent() WriteOption { return WriteOption{core.IfAbsent()} }

// IfVersion makes a write fail with [ErrConflict] unless the key has the given version, or is absent if
// that is zero. In a namespace that [Client.WritesBack], the upload has the same condition: if another
// program has changed or deleted the object in the origin, uploads stop until "kvctl resolve". If the
// bucket rejects or ignores conditions, a cluster still enforces them among its clients, but misses
// a change that another program makes at the moment of the upload. Without a cluster, the write
// then fails with [ErrOrigin], except that a delete whose condition is ignored logs a warning.
func IfVersion(version uint64) WriteOption { return WriteOption{core.IfVersion(version)} }

// IfUnchanged is like [IfVersion], but stops uploads only to save another program's bytes from a put that
// derives from the given version. A put succeeds if the origin's object is gone, and a delete leaves a newer
// object in place. Version zero guards only against the cluster's other clients. Use IfUnchanged for the steps
// of a read-modify-write.
func IfUnchanged(version uint64) WriteOption { return WriteOption{core.IfUnchanged(version)} }

// AsLog sets whether a value is a log, which by default only those of [Client.Append] and
// [Client.OpenAppend] are. It matters only in a namespace that [Client.WritesBack].
//
// The origin gets the newest version of a log about every 30 seconds, and at once for a flush or a
// later delete. Later puts of other keys do not wait for it.
func AsLog(log bool) WriteOption { return WriteOption{core.AsLog(log)} }

// TTL sets the value's time to live, rounded up to a millisecond. Zero selects the namespace's
// default. Expiry depends on clocks and is not linearizable.
func TTL(d time.Duration) WriteOption { return WriteOption{core.TTL(d)} }

// ListOption configures a List call.
type ListOption struct{ core core.ListOption }

// KeysOnly omits values from the results.
func KeysOnly() ListOption { return ListOption{core.KeysOnly()} }

// StartAfter lists only keys greater than key, which must not be modified during the iteration.
func StartAfter(key []byte) ListOption { return ListOption{core.StartAfter(key)} }

// Delimiter lists keys like a directory. Keys that contain d after the listed prefix are replaced
// by one item for each common prefix up to and including d.
func Delimiter(d []byte) ListOption { return ListOption{core.Delimiter(d)} }

// Limit ends the list after n items.
func Limit(n int) ListOption { return ListOption{core.Limit(n)} }

// CountSkipped adds to *s the names that the listing passes over. A listing that ends early, or starts after a
// key, may also count some just outside its range.
func CountSkipped(s *Skipped) ListOption { return ListOption{core.CountSkipped(s)} }

// ListConsistency overrides Config.Consistency for one List call.
func ListConsistency(l Consistency) ListOption { return ListOption{core.ListConsistency(l)} }

// ContentType stores a media type, such as "image/jpeg", with the value. It must be UTF-8 without
// control characters, and at most [MaxContentTypeSize] bytes long.
func ContentType(mediaType string) WriteOption { return WriteOption{core.ContentType(mediaType)} }

// Metadata stores user-defined names and values with the value. They must be UTF-8 without control
// characters, and total at most [MaxMetadataSize] bytes. Names are case-sensitive and not empty.
//
// A put replaces the key's metadata along with its value; it keeps none from the previous value.
func Metadata(m map[string]string) WriteOption { return WriteOption{core.Metadata(m)} }

// Headers stores what S3 calls system-defined metadata with the value. The cluster does not act on it, but
// passes it to the origin of a namespace that [Client.WritesBack].
func Headers(h map[string]string) WriteOption { return WriteOption{core.Headers(h)} }

// AttributesOf stores the content type, metadata and headers of another value.
func AttributesOf(info Info) WriteOption { return WriteOption{core.AttributesOf(info)} }

// ModTime sets the value's modification time, truncated to a millisecond. The zero time and the Unix
// epoch select the default, which is the time of the write.
func ModTime(t time.Time) WriteOption { return WriteOption{core.ModTime(t)} }

// unwrap returns options in the form that package core takes.
func unwrap[Public ~struct{ core Core }, Core any](opts []Public) []Core {
	unwrapped := make([]Core, len(opts))
	for i, o := range opts {
		unwrapped[i] = struct{ core Core }(o).core
	}
	return unwrapped
}

// readOptions is like unwrap, but its result stays on the caller's stack, so that a get need not allocate.
func readOptions(opts []ReadOption) []core.ReadOption {
	unwrapped := make([]core.ReadOption, 0, 3)
	for _, o := range opts {
		unwrapped = append(unwrapped, o.core)
	}
	return unwrapped
}
