package core

import (
	"cmp"
	"fmt"
	"maps"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// ReadOption configures a read.
type ReadOption struct {
	consistency kvd.Consistency
	attributes  bool
	s3ETag      bool
	uncounted   bool
	prefix      string
}

// WithAttributes makes [Client.Stat] return the attributes of an origin object too.
func WithAttributes() ReadOption { return ReadOption{attributes: true} }

// WithS3ETag makes [Client.Stat] set [kvd.Info.S3ETag]. For a value that was written to the cluster, that
// costs a request to a node.
func WithS3ETag() ReadOption { return ReadOption{s3ETag: true} }

// Uncounted keeps a read from counting as a hit or a miss. It is for a read that continues a get which has been
// counted, as when a key is opened again after kvd.ErrChanged.
func Uncounted() ReadOption { return ReadOption{uncounted: true} }

// WithConsistency overrides Config.Consistency for one read.
func WithConsistency(l kvd.Consistency) ReadOption { return ReadOption{consistency: l} }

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
	gatewayETag string
	modTime     time.Time

	ifSourceVersion uint64
	reservation     *lock.Reservation
	orderedByCommit bool
	group           *WriteGroup
	expectedSize    int64
	rewindable      bool
	probablyNew     bool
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
		o.Group = cmp.Or(p.group, o.Group)
		o.ExpectedSize = cmp.Or(p.expectedSize, o.ExpectedSize)
		o.Rewindable = o.Rewindable || p.rewindable
		o.ProbablyNew = o.ProbablyNew || p.probablyNew
		o.Log = cmp.Or(p.log, o.Log)
		o.TTL = cmp.Or(p.ttl, o.TTL)
		o.Attributes.ContentType = cmp.Or(p.contentType, o.Attributes.ContentType)
		o.Attributes.GatewayETag = cmp.Or(p.gatewayETag, o.Attributes.GatewayETag)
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
		return o.WriteOptions, fmt.Errorf("%s: %w: IfSourceVersion can be used only with Copy and Rename", op, kvd.ErrInvalid)
	}
	return o.WriteOptions, nil
}

// IfAbsent makes a put fail with [kvd.ErrConflict] if the key exists.
func IfAbsent() WriteOption { return IfVersion(0) }

// IfVersion makes a write fail with [kvd.ErrConflict] unless the key has the given version, or is absent if that
// is zero.
func IfVersion(version uint64) WriteOption {
	o := IfUnchanged(version)
	o.explicit = true
	return o
}

// IfUnchanged is like [IfVersion], but stops uploads only to save another program's bytes from a put that derives from
// the given version.
func IfUnchanged(version uint64) WriteOption {
	return WriteOption{ifVersion: version, ifAbsent: version == 0}
}

// AsLog sets whether a value is a log, which by default only those of [Client.Append] and [Client.OpenAppend] are.
func AsLog(log bool) WriteOption { return WriteOption{log: &log} }

// TTL sets the value's time to live, rounded up to a millisecond.
func TTL(d time.Duration) WriteOption { return WriteOption{ttl: d} }

// ListOption configures a List call.
type ListOption struct {
	keysOnly    bool
	startAt     []byte
	startAfter  []byte
	endBefore   []byte
	delimiter   []byte
	limit       int
	skipped     *kvd.Skipped
	began       time.Time
	scan        *KeptScan
	consistency kvd.Consistency
}

// KeysOnly omits values from the results.
func KeysOnly() ListOption { return ListOption{keysOnly: true} }

// StartAt lists only key and greater keys. It must not be modified during the iteration.
func StartAt(key []byte) ListOption { return ListOption{startAt: key} }

// EndBefore lists only keys less than key, which must not be modified during the iteration.
func EndBefore(key []byte) ListOption { return ListOption{endBefore: key} }

// StartAfter lists only keys greater than key, which must not be modified during the iteration.
func StartAfter(key []byte) ListOption { return ListOption{startAfter: key} }

// Delimiter lists keys like a directory.
func Delimiter(d []byte) ListOption { return ListOption{delimiter: d} }

// Limit ends the list after n items.
func Limit(n int) ListOption { return ListOption{limit: n} }

// CountSkipped adds to *s the names that the listing passes over.
func CountSkipped(s *kvd.Skipped) ListOption { return ListOption{skipped: s} }

// Continues says that the call lists a further page of a listing that began at the given time, and need not
// be fresher than its first. An origin that does not list in order then need not be scanned for each page.
func Continues(began time.Time) ListOption { return ListOption{began: began} }

// KeepScan complements [Continues] for a client without a cluster, which has no node to keep the scan. Pass
// the same s for each page of one listing.
func KeepScan(s *KeptScan) ListOption { return ListOption{scan: s} }

// ListConsistency overrides Config.Consistency for one List call.
func ListConsistency(l kvd.Consistency) ListOption { return ListOption{consistency: l} }

// ContentType stores a media type, such as "image/jpeg", with the value.
func ContentType(mediaType string) WriteOption { return WriteOption{contentType: mediaType} }

// Metadata stores user-defined names and values with the value.
func Metadata(m map[string]string) WriteOption { return WriteOption{metadata: m} }

// AttributesOf stores the content type, metadata and headers of another value.
func AttributesOf(info kvd.Info) WriteOption {
	return WriteOption{contentType: info.ContentType, metadata: info.Metadata, headers: info.Headers}
}

// EditOf stores the attributes that a value keeps when its contents are edited; see
// layout.Attributes.AfterEdit.
func EditOf(original kvd.Info) WriteOption {
	kept := object.AttributesOf(&original).AfterEdit()
	return WriteOption{contentType: kept.ContentType, metadata: kept.Metadata, headers: kept.Headers}
}

// GatewayETag stores the entity tag that kvd-s3 reports for the value. Copies and renames keep it, and all
// other writes drop it. It does not reach an origin, so it ends when the cluster forgets the value.
func GatewayETag(etag string) WriteOption { return WriteOption{gatewayETag: etag} }

// ModTime sets the value's modification time, truncated to a millisecond.
func ModTime(t time.Time) WriteOption { return WriteOption{modTime: t} }

// ExpectedSize says that a Writer will probably get the given number of bytes. A direct Client needs to know
// that beforehand (see direct.StreamOptions), and the owner of an evictable value reserves that much room.
func ExpectedSize(size int64) WriteOption { return WriteOption{expectedSize: size} }

// Rewindable says that the caller may rewind a Writer and then read or change any byte. Only a direct Client
// needs to know that beforehand.
func Rewindable() WriteOption { return WriteOption{rewindable: true} }
