package client

import (
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A ReadOption configures any read. It is also a [StatOption], a [ListOption] and an [AtOption].
type ReadOption struct{ consistency kvd.Consistency }

func (o ReadOption) readOption() core.ReadOption { return core.WithConsistency(o.consistency) }
func (o ReadOption) statOption() core.ReadOption { return o.readOption() }
func (o ReadOption) atOption() core.ReadOption   { return o.readOption() }
func (o ReadOption) listOption() core.ListOption { return core.ListConsistency(o.consistency) }

// WithConsistency overrides Config.Consistency for one call.
func WithConsistency(level Consistency) ReadOption { return ReadOption{kvd.Consistency(level)} }

// A StatOption configures [Client.Stat].
type StatOption interface{ statOption() core.ReadOption }

type withAttributes struct{}

func (withAttributes) statOption() core.ReadOption { return core.WithAttributes() }

// WithAttributes makes [Client.Stat] return the attributes of an origin object too. Listings do not have
// them, so unless the cluster has recently read the object, the first call takes a request to the origin.
func WithAttributes() StatOption { return withAttributes{} }

// An AtOption configures [Client.At].
type AtOption interface{ atOption() core.ReadOption }

type atOption struct{ core core.ReadOption }

func (o atOption) atOption() core.ReadOption { return o.core }

// ForPrefix tells [Client.At] that the dataset is a prefix under the Client's URL, and not all of it.
func ForPrefix(prefix []byte) AtOption { return atOption{core.ForPrefix(prefix)} }

// A WriteOption configures a write.
type WriteOption struct{ core core.WriteOption }

// IfAbsent makes a put fail with [ErrConflict] if the key exists. It is IfVersion(0).
func IfAbsent() WriteOption { return WriteOption{core.IfAbsent()} }

// IfVersion makes a write fail with [ErrConflict] unless the key has the given version, or is absent if
// that is zero. See also [ConflictVersion].
//
// With an origin, the upload has the same condition: if another
// program has changed or deleted the object in the origin, uploads stop until "kvctl resolve". If the
// bucket rejects or ignores conditions, a cluster still enforces them among its clients, but misses
// a change that another program makes at the moment of the upload. Without a cluster, the write
// then fails with [ErrOrigin], except that a delete whose condition is ignored logs a warning.
func IfVersion(version uint64) WriteOption { return WriteOption{core.IfVersion(version)} }

// TTL sets the value's time to live, after which its key is absent. It is rounded up to a millisecond, and
// zero selects the namespace's default. Expiry depends on clocks and is not linearizable. Values under a URL
// cannot expire.
func TTL(d time.Duration) WriteOption { return WriteOption{core.TTL(d)} }

// A ListOption configures [Client.List].
type ListOption interface{ listOption() core.ListOption }

type listOption struct{ core core.ListOption }

func (o listOption) listOption() core.ListOption { return o.core }

// KeysOnly omits values from the results.
func KeysOnly() ListOption { return listOption{core.KeysOnly()} }

// StartAt lists only key and greater keys. Like the other bounds, it takes a whole key, including the listed
// prefix, which must not be modified during the iteration. An empty key is no bound.
func StartAt(key []byte) ListOption { return listOption{core.StartAt(key)} }

// StartAfter lists only keys greater than key. It resumes a listing after its last item.
func StartAfter(key []byte) ListOption { return listOption{core.StartAfter(key)} }

// EndBefore lists only keys less than key.
func EndBefore(key []byte) ListOption { return listOption{core.EndBefore(key)} }

// Delimiter lists keys like a directory. Keys that contain d after the listed prefix are replaced
// by one item for each common prefix up to and including d. Bounds apply to that item's Key.
func Delimiter(d []byte) ListOption { return listOption{core.Delimiter(d)} }

// Limit ends the list after n items. If n is zero or negative, there is no limit.
func Limit(n int) ListOption { return listOption{core.Limit(n)} }

// CountSkipped adds to *s the names of an origin that the listing passes over. A listing with a limit or a
// bound may also count some just outside its range.
func CountSkipped(s *Skipped) ListOption { return listOption{core.CountSkipped((*kvd.Skipped)(s))} }

// ContentType stores a media type, such as "image/jpeg", with the value. It must be UTF-8 without
// control characters, and at most [MaxContentTypeSize] bytes long. A file:// origin does not keep it.
func ContentType(mediaType string) WriteOption { return WriteOption{core.ContentType(mediaType)} }

// Metadata stores user-defined names and values with the value. They must be UTF-8 without control
// characters, and total at most [MaxMetadataSize] bytes. Names are case-sensitive and not empty.
//
// A put replaces the key's metadata along with its value; it keeps none from the previous value.
func Metadata(m map[string]string) WriteOption { return WriteOption{core.Metadata(m)} }

// ModTime sets the value's modification time, truncated to a millisecond. The zero time and the Unix
// epoch select the default, which is the time of the write.
func ModTime(t time.Time) WriteOption { return WriteOption{core.ModTime(t)} }

// unwrap returns options in the form that package core takes.
func unwrap(opts []WriteOption) []core.WriteOption {
	return convert(opts, func(o *WriteOption) core.WriteOption { return o.core })
}

// readOptions is like unwrap, but its result stays on the caller's stack, so that a get need not allocate.
func readOptions(opts []ReadOption) []core.ReadOption {
	unwrapped := make([]core.ReadOption, 0, 1)
	for _, o := range opts {
		unwrapped = append(unwrapped, o.readOption())
	}
	return unwrapped
}
