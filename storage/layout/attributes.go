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
	// MaxAttributesSize bounds the encoding of valid Attributes. Each name has at least one byte,
	// and each byte of metadata needs at most two more for lengths.
	MaxAttributesSize = 3*MaxMetadataSize + 512

	// MaxModTime is the largest magnitude of a modification time in Unix milliseconds, about 4,400
	// years.
	MaxModTime = 1<<47 - 1

	maxETagSize = 64
)

// Attributes are the optional properties of a value. Most values have none, and then the encoding
// is empty.
type Attributes struct {
	ContentType string
	Metadata    map[string]string
	// ETag, if set, replaces the entity tag that would be derived from the value. Only a restore
	// sets it, for a value that it stores in a different form than the original.
	ETag string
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
	if len(a.ETag) > maxETagSize || !isText(a.ETag) {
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
	return nil
}

func isText(s string) bool { return utf8.ValidString(s) && !strings.ContainsFunc(s, unicode.IsControl) }

// Encode returns the stored form of a, which must be valid: the entity tag, the content type, and
// the names and values of the metadata in order of name. Each is preceded by its length as a varint.
func (a Attributes) Encode() []byte {
	if a.ETag == "" && a.ContentType == "" && len(a.Metadata) == 0 {
		return nil
	}
	b := appendString(nil, a.ETag)
	b = appendString(b, a.ContentType)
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
		if a.Metadata == nil {
			a.Metadata = map[string]string{}
		}
		a.Metadata[pair[0]] = pair[1]
	}
	if err := a.Validate(); err != nil {
		return Attributes{}, err
	}
	return a, nil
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
	return formatETag(Digest(append(b, version...)), etagOfOrigin)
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
