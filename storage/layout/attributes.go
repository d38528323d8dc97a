package layout

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	// MaxContentTypeSize is the maximum length of a content type in bytes.
	MaxContentTypeSize = 255
	// MaxMetadataSize is the maximum total length of the names and values of user metadata in
	// bytes. It is the same as in S3.
	MaxMetadataSize = 2 << 10
	// MaxHeadersSize is the maximum total length of the values of headers in bytes.
	MaxHeadersSize = 6 << 10
	// MaxAttributesSize bounds the encoding of valid Attributes. Each name has at least one byte,
	// and each byte of metadata needs at most two more for lengths.
	MaxAttributesSize = 3*MaxMetadataSize + MaxHeadersSize + 512

	// MaxModTime is the largest magnitude of a modification time in Unix milliseconds, about 4,400
	// years.
	MaxModTime = 1<<47 - 1

	maxETagSize = 64
)

// The names of the headers that a value can have. Names and values are those of S3, in any store.
const (
	CacheControl       = "Cache-Control"
	ContentDisposition = "Content-Disposition"
	ContentEncoding    = "Content-Encoding"
	ContentLanguage    = "Content-Language"
	Expires            = "Expires"
	Redirect           = "X-Amz-Website-Redirect-Location"
	StorageClass       = "X-Amz-Storage-Class"
	Tagging            = "X-Amz-Tagging" // encoded like the query of a URL
	Encryption         = "X-Amz-Server-Side-Encryption"
	EncryptionKey      = "X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id"
	EncryptionContext  = "X-Amz-Server-Side-Encryption-Context"
	BucketKey          = "X-Amz-Server-Side-Encryption-Bucket-Key-Enabled"
)

// HeaderNames lists all headers, the most important first. The encoding of Attributes has positions in
// this list, so add new names at its end.
var HeaderNames = []string{
	Encryption, EncryptionKey, EncryptionContext, BucketKey, StorageClass, ContentEncoding,
	ContentLanguage, CacheControl, Expires, ContentDisposition, Redirect, Tagging,
}

// Attributes are the optional properties of a value. Most values have none, and then the encoding
// is empty.
type Attributes struct {
	ContentType string
	Metadata    map[string]string
	// Headers holds what S3 calls system-defined metadata. Its keys are in HeaderNames.
	Headers map[string]string
	// ETag, if set, replaces the entity tag that would be derived from the value. It is set for a
	// copy, and for a value that the nodes store in a different form than the original.
	ETag string
	// GatewayETag is the entity tag that kvd-s3 gave the contents when they were written through it,
	// such as their MD5 hash. Only a write with the same contents may inherit it. Origins do not store it.
	// In a stored value it can end with the time of the commit; see [SplitGatewayETag]. A copy
	// that has no such tag may use the field for its [InheritedETag].
	GatewayETag string
}

// AfterEdit returns the attributes that a value keeps when some of its contents change, as in an
// append. Those are the content type and the headers, which say how the value is stored and served.
//
// User metadata is dropped along with the entity tags. In S3 it never outlives the contents that it
// was written with, so programs use it to describe them. For example, a backup program that finds
// its own hash in the metadata would take an edited file for unchanged, or for corrupt.
//
// All user metadata is dropped, because nobody can list the names under which programs keep hashes.
func (a Attributes) AfterEdit() Attributes {
	return Attributes{ContentType: a.ContentType, Headers: a.Headers}
}

// Validate checks the limits on a's fields. All text must be UTF-8 without control characters, so
// that it can be printed and sent in HTTP headers.
func (a Attributes) Validate() error {
	if len(a.ContentType) > MaxContentTypeSize {
		return fmt.Errorf("content type of %d bytes exceeds the limit of %d", len(a.ContentType), MaxContentTypeSize)
	}
	if !isText(a.ContentType) {
		return fmt.Errorf("content type %q must be UTF-8 without control characters", a.ContentType)
	}
	if !isETag(a.ETag) || !isETag(a.GatewayETag) {
		return errors.New("entity tag is malformed")
	}
	size := 0
	for name, value := range a.Metadata {
		size += len(name) + len(value)
		if name == "" {
			return errors.New("metadata has an empty name")
		}
		if !isText(name) || !isText(value) {
			return fmt.Errorf("name and value of metadata %.64q must be UTF-8 without control characters", name)
		}
	}
	if size > MaxMetadataSize {
		return fmt.Errorf("metadata of %d bytes exceeds the limit of %d for all names and values", size, MaxMetadataSize)
	}
	return validateHeaders(a.Headers)
}

func validateHeaders(headers map[string]string) error {
	size := 0
	for name, value := range headers {
		size += len(value)
		if !slices.Contains(HeaderNames, name) {
			return fmt.Errorf("header %.64q cannot be stored; use one of %s", name, strings.Join(HeaderNames, ", "))
		}
		if value == "" || !isText(value) {
			return fmt.Errorf("header %s must be UTF-8 without control characters, and not empty", name)
		}
	}
	if size > MaxHeadersSize {
		return fmt.Errorf("headers of %d bytes exceed the limit of %d for all values", size, MaxHeadersSize)
	}
	return nil
}

// Storable returns as much of a as is valid. It is for the attributes of origin objects, which stay
// readable whatever those are.
func (a Attributes) Storable() Attributes {
	if a.Validate() == nil {
		return a
	}
	kept := Attributes{ContentType: a.ContentType, Metadata: map[string]string{}, Headers: map[string]string{}}
	if kept.Validate() != nil {
		kept.ContentType = ""
	}
	keep := func(to, from map[string]string, names []string) {
		for _, name := range names {
			to[name] = from[name]
			if kept.Validate() != nil {
				delete(to, name)
			}
		}
	}
	keep(kept.Headers, a.Headers, HeaderNames)
	keep(kept.Metadata, a.Metadata, slices.Sorted(maps.Keys(a.Metadata)))
	return kept
}

func isETag(s string) bool { return len(s) <= maxETagSize && isText(s) }

func isText(s string) bool { return utf8.ValidString(s) && !strings.ContainsFunc(s, unicode.IsControl) }

// gatewayETagName precedes an encoded GatewayETag. It is a control character beyond HeaderNames, so it is the name
// of neither a header nor metadata.
const gatewayETagName = "\x1f"

// Encode returns the stored form of a, which must be valid: the entity tag, the content type, and then
// pairs of a name and a value for any GatewayETag, the headers, and the metadata in order of name. Each
// string is preceded by its length as a varint. A header's name is its position in HeaderNames, which
// is a control character.
func (a Attributes) Encode() []byte {
	if a.ETag == "" && a.GatewayETag == "" && a.ContentType == "" && len(a.Metadata) == 0 && len(a.Headers) == 0 {
		return nil
	}
	b := appendString(nil, a.ETag)
	b = appendString(b, a.ContentType)
	if a.GatewayETag != "" {
		b = appendString(b, gatewayETagName)
		b = appendString(b, a.GatewayETag)
	}
	for i, name := range HeaderNames {
		if value, ok := a.Headers[name]; ok {
			b = appendString(b, string(rune(i)))
			b = appendString(b, value)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(a.Metadata)) {
		b = appendString(b, name)
		b = appendString(b, a.Metadata[name])
	}
	return b
}

func appendString(b []byte, s string) []byte {
	b = binary.AppendUvarint(b, uint64(len(s)))
	return append(b, s...)
}

var errAttributes = errors.New("attributes are truncated or have an unsupported format")

// DecodeAttributes decodes and validates attributes. The result does not alias b.
func DecodeAttributes(b []byte) (Attributes, error) {
	if len(b) == 0 {
		return Attributes{}, nil
	}
	if len(b) > MaxAttributesSize {
		return Attributes{}, fmt.Errorf("attributes of %d bytes exceed the limit of %d", len(b), MaxAttributesSize)
	}
	var fields []string
	for len(b) > 0 {
		length, n := binary.Uvarint(b)
		if n <= 0 || length > uint64(len(b)-n) {
			return Attributes{}, errAttributes
		}
		end := n + int(length)
		fields = append(fields, string(b[n:end]))
		b = b[end:]
	}
	if len(fields)%2 != 0 {
		return Attributes{}, errAttributes
	}
	a := Attributes{ETag: fields[0], ContentType: fields[1]}
	for pair := range slices.Chunk(fields[2:], 2) {
		switch name := pair[0]; {
		case name == gatewayETagName:
			a.GatewayETag = pair[1]
		case len(name) == 1 && int(name[0]) < len(HeaderNames):
			a.Headers = with(a.Headers, HeaderNames[name[0]], pair[1])
		default:
			a.Metadata = with(a.Metadata, name, pair[1])
		}
	}
	if err := a.Validate(); err != nil {
		return Attributes{}, err
	}
	return a, nil
}

func with(m map[string]string, name, value string) map[string]string {
	if m == nil {
		m = map[string]string{}
	}
	m[name] = value
	return m
}

// An entity tag (ETag) is a string that changes whenever a value's contents do: a strong validator
// in the sense of RFC 9110, section 8.8.1. It is a 128-bit hash in hexadecimal, followed by a suffix
// that says what was hashed. S3 clients take a tag without a suffix for the MD5 of the contents, and
// some delete an upload whose tag does not match.
const (
	etagOfContents = "-1"
	etagOfExtents  = "-2"
	etagOfOrigin   = "-3"
)

func formatETag(hash [16]byte, suffix string) string { return hex.EncodeToString(hash[:]) + suffix }

// ETag returns the entity tag of contents with the given digest.
func ETag(digest [16]byte) string { return formatETag(digest, etagOfContents) }

// OriginETag returns the entity tag of an origin object. It is the same in every cluster.
func OriginETag(version string, size int64) string {
	b := binary.LittleEndian.AppendUint64(nil, uint64(size))
	return formatETag(Digest(append(b, ContentVersion(version)...)), etagOfOrigin)
}

// ETag returns the entity tag of the value that m describes.
func (m Manifest) ETag() string {
	switch {
	case m.Cached():
		return OriginETag(m.OriginVersion, m.Size)
	case m.Digest != [16]byte{}:
		return ETag(m.Digest)
	}
	// Chunks are immutable, so the extents determine the contents. Unlike the ID, they are the same
	// in a copy.
	var extents []byte
	for _, e := range m.Slice(0, m.Size) {
		extents = e.append(extents)
	}
	return formatETag(Digest(extents), etagOfExtents)
}
