package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// MaxKeySize is the length in bytes of the longest key.
const MaxKeySize = layout.MaxKeySize

// Limits on the attributes of a value, in bytes.
const (
	MaxContentTypeSize = layout.MaxContentTypeSize
	// MaxMetadataSize limits the total length of the names and values passed to [Metadata].
	MaxMetadataSize = layout.MaxMetadataSize
)

// Info describes one version of a value. The caller owns its maps.
type Info struct {
	Size    int64 // in bytes
	Version uint64
	Expires time.Time // zero if the value does not expire
	// ModTime is when the value was written, in whole milliseconds by the clock of its shard's
	// leader, unless the writer chose a time with [ModTime]. In a cache namespace it is the origin's
	// time. Clocks can go backward, so compare versions to order writes.
	ModTime time.Time
	// ETag changes whenever the contents do. Unlike Version, it survives a rename and a restore
	// from backup. It is an opaque string of ASCII letters, digits and hyphens, without the quotes
	// that HTTP requires. Different tags do not imply different contents.
	ETag string
	// Digest is the big-endian 128-bit XXH3 hash of the contents. It detects accidental
	// differences, not deliberate ones. It is zero if it is unknown, as in a cache namespace.
	Digest [16]byte

	// These are the value's attributes, as set by [ContentType], [Metadata] and [Headers]. For those of
	// an origin object, use [WithAttributes] or [Reader.Stat].
	ContentType string
	Metadata    map[string]string
	Headers     map[string]string
	// AttributesUnknown means that those were asked for, but the origin failed to answer.
	AttributesUnknown bool

	// Dirty means that the origin does not have this value yet. See [Client.WritesBack].
	Dirty bool
}

// ContentType stores a media type, such as "image/jpeg", with the value. It must be UTF-8 without
// control characters, and at most [MaxContentTypeSize] bytes long.
func ContentType(mediaType string) WriteOption { return WriteOption{contentType: mediaType} }

// Metadata stores user-defined names and values with the value. They must be UTF-8 without control
// characters, and total at most [MaxMetadataSize] bytes. Names are case-sensitive and not empty.
//
// A put replaces the key's metadata along with its value; it keeps none from the previous value.
func Metadata(m map[string]string) WriteOption { return WriteOption{metadata: m} }

// The names that [Headers] accepts. They and their values are those of S3, whatever the origin is.
const (
	HeaderCacheControl       = layout.CacheControl       // Cache-Control
	HeaderContentDisposition = layout.ContentDisposition // Content-Disposition
	HeaderContentEncoding    = layout.ContentEncoding    // Content-Encoding
	HeaderContentLanguage    = layout.ContentLanguage    // Content-Language
	HeaderExpires            = layout.Expires            // Expires
	HeaderRedirect           = layout.Redirect           // X-Amz-Website-Redirect-Location
	HeaderStorageClass       = layout.StorageClass       // X-Amz-Storage-Class
	HeaderTagging            = layout.Tagging            // X-Amz-Tagging
	HeaderEncryption         = layout.Encryption         // X-Amz-Server-Side-Encryption
	HeaderEncryptionKey      = layout.EncryptionKey      // X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id
	HeaderEncryptionContext  = layout.EncryptionContext  // X-Amz-Server-Side-Encryption-Context
	HeaderBucketKey          = layout.BucketKey          // X-Amz-Server-Side-Encryption-Bucket-Key-Enabled
)

// Headers stores what S3 calls system-defined metadata with the value. The cluster does not act on it, but
// passes it to the origin of a namespace that [Client.WritesBack].
func Headers(h map[string]string) WriteOption { return WriteOption{headers: h} }

// AttributesOf stores the content type, metadata and headers of another value.
func AttributesOf(info Info) WriteOption {
	return WriteOption{contentType: info.ContentType, metadata: info.Metadata, headers: info.Headers}
}

// ModTime sets the value's modification time, truncated to a millisecond. The zero time and the Unix
// epoch select the default, which is the time of the write.
func ModTime(t time.Time) WriteOption { return WriteOption{modTime: t} }

// checkAttributes returns ErrInvalid if the attributes set in o cannot be stored.
func (o WriteOption) checkAttributes() error {
	if ms := unixMillis(o.modTime); ms < -layout.MaxModTime || ms > layout.MaxModTime {
		return fmt.Errorf("%w: modification time %v is out of range", ErrInvalid, o.modTime)
	}
	if err := o.attributes().Validate(); err != nil {
		return fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	return nil
}

func (o WriteOption) setsAttributes() bool {
	return o.contentType != "" || o.metadata != nil || o.headers != nil
}

func (o WriteOption) attributes() layout.Attributes {
	return layout.Attributes{ContentType: o.contentType, Metadata: o.metadata, Headers: o.headers}
}

// unixMillis converts a time to Unix milliseconds, mapping the zero time to zero.
func unixMillis(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMilli()
}

// Stat describes a key's value. It transfers no value larger than 32 KiB and loads none from disk. It
// returns the same errors as [Client.Get].
func (c *Client) Stat(ctx context.Context, key []byte, opts ...ReadOption) (Info, error) {
	options := c.readOptions(opts)
	options.Attributes = true
	options.OmitValue = true
	o, err := c.objects.Lookup(ctx, key, options)
	if err != nil {
		return Info{}, err
	}
	info, err := c.describe(ctx, &o, options.Consistency)
	if err != nil || !slices.ContainsFunc(opts, func(o ReadOption) bool { return o.attributes }) {
		return info, err
	}
	return withOriginAttributes(ctx, c.objects, &o, info)
}

// withOriginAttributes completes the description of o. Cached data stays readable while the origin fails,
// so that is no error.
func withOriginAttributes(ctx context.Context, objects *object.Namespace, o *object.Object, info Info) (Info, error) {
	if !o.LacksAttributes() {
		return info, nil
	}
	encoded, _, err := objects.OriginAttributes(ctx, o, false)
	if err != nil && !errors.Is(err, ErrOrigin) {
		return Info{}, err
	}
	info.AttributesUnknown = err != nil
	info.setAttributes(encoded)
	return info, nil
}

func (info *Info) setAttributes(encoded string) {
	attributes, _ := layout.DecodeAttributes([]byte(encoded)) // validated before they were stored
	info.ETag = cmp.Or(attributes.ETag, info.ETag)
	info.ContentType = attributes.ContentType
	info.Metadata = attributes.Metadata
	info.Headers = attributes.Headers
}

func (c *Client) describe(ctx context.Context, o *object.Object, consistency read.Consistency) (info Info, err error) {
	info = describe(o)
	info.Dirty, err = c.objects.Dirty(ctx, o, consistency)
	return info, err
}

func describe(o *object.Object) Info {
	info := Info{Size: o.Size(), Version: o.Version, Expires: expires(o.Expiry), ModTime: expires(o.ModTime)}
	switch {
	case o.Manifest != nil:
		info.Digest = o.Manifest.Digest
		info.ETag = o.Manifest.ETag()
	case o.Omitted != nil:
		info.Digest = o.Omitted.Digest
		info.ETag = layout.ETag(info.Digest)
	default:
		info.Digest = layout.Digest(o.Data)
		info.ETag = layout.ETag(info.Digest)
	}
	info.setAttributes(o.Attributes)
	return info
}
