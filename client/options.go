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

// WithAttributes makes [Client.Stat] also return the attributes of an origin's object, which are
// its content type and metadata. An origin's listings do not include attributes, so the first such
// call sends a request to the origin, unless the cluster has recently read the object.
func WithAttributes() StatOption { return withAttributes{} }

// An AtOption configures [Client.At].
type AtOption interface{ atOption() core.ReadOption }

type atOption struct{ core core.ReadOption }

func (o atOption) atOption() core.ReadOption { return o.core }

// ForPrefix tells [Client.At] that the dataset consists only of the keys with the given prefix,
// such as "train/", instead of everything under the Client's URL.
func ForPrefix(prefix []byte) AtOption { return atOption{core.ForPrefix(prefix)} }

// A WriteOption configures a write.
type WriteOption struct{ core core.WriteOption }

// IfAbsent makes a put fail with [ErrConflict] if the key exists. It is the same as IfVersion(0).
func IfAbsent() WriteOption { return WriteOption{core.IfAbsent()} }

// IfVersion makes a write fail with [ErrConflict] unless the key has the given version. Version
// zero requires the key to be absent. For example, to update a value without overwriting a
// concurrent write, get the key, and then put the new value with IfVersion(item.Version). See also
// [ConflictVersion].
//
// In a namespace with an origin, the upload has the same condition. If another program has changed
// or deleted the object in the origin, uploads stop until someone runs "kvctl resolve".
//
// Some buckets reject or ignore conditions. A cluster still enforces the condition among its own
// clients, but it misses a change that another program makes at the moment of the upload. Without a
// cluster, a conditional write to such a bucket fails with [ErrOrigin], except that a delete whose
// condition the bucket ignores only logs a warning.
func IfVersion(version uint64) WriteOption { return WriteOption{core.IfVersion(version)} }

// TTL sets the value's time to live. Once d has passed, the key is absent. d is rounded up to a
// whole millisecond, and zero selects the namespace's default. Expiry depends on clocks, so it is
// not linearizable. Values under a URL cannot expire.
func TTL(d time.Duration) WriteOption { return WriteOption{core.TTL(d)} }

// A ListOption configures [Client.List].
type ListOption interface{ listOption() core.ListOption }

type listOption struct{ core core.ListOption }

func (o listOption) listOption() core.ListOption { return o.core }

// KeysOnly omits values from the results.
func KeysOnly() ListOption { return listOption{core.KeysOnly()} }

// StartAt lists only the keys that are greater than or equal to key. An empty key sets no bound.
//
// StartAt, [StartAfter] and [EndBefore] take a whole key, including the listed prefix. For example,
// to list the prefix "logs/" from "logs/b" on, pass "logs/b" and not "b". The caller must not
// modify key during the iteration.
func StartAt(key []byte) ListOption { return listOption{core.StartAt(key)} }

// StartAfter lists only the keys that are greater than key. To resume a listing, pass the Key of
// the last item that it returned.
func StartAfter(key []byte) ListOption { return listOption{core.StartAfter(key)} }

// EndBefore lists only keys less than key.
func EndBefore(key []byte) ListOption { return listOption{core.EndBefore(key)} }

// Delimiter lists keys like the entries of a directory. Keys that contain d after the listed prefix
// are replaced by one item for each common prefix, up to and including d. For example, with the
// delimiter "/", the keys "a/1", "a/2" and "b" are listed as "a/" and "b", and the item "a/" has
// IsPrefix set. Bounds such as [StartAt] apply to the Key of such an item, not to the keys that it
// replaces.
func Delimiter(d []byte) ListOption { return listOption{core.Delimiter(d)} }

// Limit ends the list after n items. If n is zero or negative, there is no limit.
func Limit(n int) ListOption { return listOption{core.Limit(n)} }

// CountSkipped adds to *s the names in the origin that the listing omits; see [Skipped]. A listing
// with a limit or a bound may also count some names just outside its range.
func CountSkipped(s *Skipped) ListOption { return listOption{core.CountSkipped((*kvd.Skipped)(s))} }

// ContentType stores a media type, such as "image/jpeg", with the value. The media type must be
// UTF-8 without control characters, and at most [MaxContentTypeSize] bytes long. A file:// origin
// does not store media types.
func ContentType(mediaType string) WriteOption { return WriteOption{core.ContentType(mediaType)} }

// Metadata stores user-defined names and values with the value. The names and values must be UTF-8
// without control characters, and total at most [MaxMetadataSize] bytes. Names are case-sensitive
// and must not be empty.
//
// As in S3, every write of new contents replaces the key's metadata, which may describe the old
// contents. For example, a put or an append without this option leaves the key with no metadata,
// even if the previous value had some. Copies and renames keep the metadata.
func Metadata(m map[string]string) WriteOption { return WriteOption{core.Metadata(m)} }

// ModTime sets the value's modification time, truncated to a millisecond. The zero time and the
// Unix epoch select the default, which is the time of the write.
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
