package client

import (
	"context"
	"slices"
	"time"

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
	Size    int64     // in bytes
	Version uint64    // as in [Value]
	Expires time.Time // zero if the value does not expire
	// ModTime is when the value was written, in whole milliseconds by the clock of its shard's
	// leader, unless the writer chose a time with [ModTime]. In a cache namespace it is the origin's
	// time. Clocks can go backward, so it does not order writes; see [Item.WriteOrder].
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

// Stat describes a key's value. It transfers no value larger than 32 KiB and loads none from disk. It
// returns the same errors as [Client.Get].
func (c *Client) Stat(ctx context.Context, key []byte, opts ...ReadOption) (Info, error) {
	askOrigin := slices.ContainsFunc(opts, func(o ReadOption) bool { return o.attributes })
	info, err := c.objects.Stat(ctx, c.fullKey(key), c.readOptions(opts).Consistency, askOrigin)
	return Info(info), err
}
