package kvd

import (
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// MaxKeySize is the length in bytes of the longest key.
const MaxKeySize = layout.MaxKeySize

// Limits on the attributes of a value, in bytes.
const (
	MaxContentTypeSize = layout.MaxContentTypeSize
	// MaxMetadataSize limits the total length of the names and values passed to client.Metadata.
	MaxMetadataSize = layout.MaxMetadataSize
)

// Info is like client.Info, which documents the fields.
type Info struct {
	Size              int64
	Version           uint64
	Expires           time.Time
	ModTime           time.Time
	ETag              string
	Digest            [16]byte
	ContentType       string
	Metadata          map[string]string
	Headers           map[string]string // what S3 calls system-defined metadata
	AttributesUnknown bool
	Dirty             bool

	// The remaining fields are only for kvd-s3. GatewayETag is the entity tag that was stored with the
	// contents (see core.GatewayETag), if any. S3ETag is the entity tag of the value's object in its origin,
	// if that is S3 and has the value. It is set only on request, and only if GatewayETag is empty.
	GatewayETag string
	S3ETag      string
	// CommitTime is when the cluster stored the value. It is zero unless the writer has chosen ModTime.
	CommitTime time.Time
}

// The names in Info.Headers. They and their values are those of S3, whatever the origin is.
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

// Value is the result of a get.
type Value struct {
	// Data is owned by the caller. After GetInto, it aliases the destination if the value fit.
	Data []byte
	// Version identifies this value among those that the key has had, and is never zero. It is opaque:
	// compare it only for equality, or pass it to client.IfVersion.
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
	// WriteOrder increases with each write to a namespace that Client.WritesBack. It is zero for a
	// value that was only found in the origin, and in other namespaces.
	WriteOrder uint64
	// IsPrefix means that Key is a common prefix and the other fields are zero. See client.Delimiter.
	IsPrefix bool
	// Handle makes Client.GetMany read this version of an origin object and no other. It is opaque,
	// and valid in any Client of the namespace. It is empty in a replicated namespace.
	Handle []byte
	// GatewayETag, S3ETag and CommitTime are as in [Info].
	GatewayETag string
	S3ETag      string
	CommitTime  time.Time
}

// Skipped is the internal form of client.Skipped.
type Skipped struct {
	Count   int64
	Example string
}

// Range is the internal form of client.Range.
type Range struct {
	Key            []byte
	Offset, Length int64
}

// Entry is a key and the value to store under it.
type Entry struct {
	Key, Value []byte
}

// WriteResult is the outcome for one key of a PutMany or DeleteMany.
type WriteResult struct {
	Version uint64
	Err     error
}

// Limits on multipart blobs. They are the same as in S3, but there is no minimum size.
const (
	MaxParts    = layout.MaxParts    // parts are numbered from 1 to MaxParts
	MaxPartSize = layout.MaxPartSize // in bytes
)

// A Part describes one part of a multipart blob.
type Part struct {
	Number  int       // from 1 to MaxParts
	Size    int64     // in bytes
	ETag    string    // as in Info
	ModTime time.Time // set only by Multipart.Parts
	// GatewayETag is as in [Info], and set only by Multipart.Parts. Multipart.Complete accepts it in ETag.
	GatewayETag string
}

// MultipartInfo describes an open multipart blob.
type MultipartInfo struct {
	Key     []byte
	ID      string
	Created time.Time
}
