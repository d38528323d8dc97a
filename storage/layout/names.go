package layout

import (
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"regexp"
	"strings"
	"unicode/utf8"
)

// A write that its origin rejects holds up all later ones, so clients and nodes refuse beforehand
// what some store is known to reject. The rules are the same for all stores, so that a job that works
// with one works with the others.

const (
	// MaxNameSize is the length in bytes of the longest name in S3 and GCS, with the origin's prefix.
	MaxNameSize = 1024
	// MaxWriteBackSize is the size in bytes of the largest object in GCS and most S3 servers.
	MaxWriteBackSize = 5 << 40
	// maxElementSize is the length in bytes of the longest file name, which is also MinIO's limit.
	maxElementSize = 255

	// WriteIDName is the metadata entry in which a bucket's object has the ID of its write.
	WriteIDName = "kvd-write"
	// maxWrittenMetadataSize leaves room for that entry.
	maxWrittenMetadataSize = MaxMetadataSize - len(WriteIDName) - 128

	// UploadDir and MarkDir are the directories of an origin that kvd keeps for itself.
	UploadDir = ".kvd-uploads"
	MarkDir   = ".kvd-namespaces"
	// TempPrefix starts the name of a temporary object of a client that has no cluster.
	TempPrefix = UploadDir + "."
	// acmePrefix is reserved by GCS.
	acmePrefix = ".well-known/acme-challenge/"
)

// ErrNameTooLong means that a name, or one of its elements, exceeds the limit of an origin.
var ErrNameTooLong = errors.New("name too long")

// CheckPath fails unless name is a canonical relative path. File systems and HTTP servers normalize
// other paths, which could then alias another name or escape the origin.
func CheckPath(name string) error {
	name = strings.ReplaceAll(name, `\`, "/") // some S3 servers treat a backslash as a separator
	if name == "." || !fs.ValidPath(name) || strings.ContainsFunc(name, func(r rune) bool { return r < ' ' }) {
		return errors.New(`use a relative UTF-8 path without control characters and without empty, "." or ".." elements`)
	}
	return nil
}

// CheckNewName fails unless an object can be created under name, in an origin whose prefix leaves
// maxSize bytes for it.
func CheckNewName(name string, maxSize int) error {
	if len(name) > maxSize {
		return fmt.Errorf("%w: it has %d bytes; use a path of at most %d", ErrNameTooLong, len(name), maxSize)
	}
	if err := CheckPath(name); err != nil {
		return err
	}
	if strings.HasPrefix(name, acmePrefix) {
		return fmt.Errorf("the directory %s is reserved; use another", acmePrefix)
	}
	for element := range strings.SplitSeq(name, "/") {
		trimmed := strings.TrimSpace(element) // as MinIO does
		switch {
		case len(element) > maxElementSize:
			return fmt.Errorf("%w: it has an element of %d bytes; use at most %d between slashes",
				ErrNameTooLong, len(element), maxElementSize)
		case element == UploadDir, element == MarkDir, strings.HasPrefix(element, TempPrefix),
			trimmed == ".", trimmed == "..":
			return fmt.Errorf("the name %q is reserved; use another", element)
		}
	}
	return nil
}

var (
	metadataName   = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)
	redirectTarget = regexp.MustCompile(`^(/|https?://)`)
	tagText        = regexp.MustCompile(`^[\pL\pN\pZ+=._:/@-]*$`)
)

// CheckWritten fails unless the valid attributes a can be sent to a bucket, as HTTP headers.
func (a Attributes) CheckWritten() error {
	if !isPrintableASCII(a.ContentType) {
		return fmt.Errorf("content type %q must be ASCII", a.ContentType)
	}
	size := 0
	headers := map[string]bool{}
	for name, value := range a.Metadata {
		header := strings.ToLower(name)
		switch {
		case !metadataName.MatchString(name):
			return fmt.Errorf("metadata name %.64q must consist of ASCII letters, digits and .-_", name)
		case header == WriteIDName:
			return fmt.Errorf("metadata name %s is reserved; use another", WriteIDName)
		case headers[header]:
			return fmt.Errorf("two metadata names differ only in case from %.64q; use one of them", header)
		case !isPrintableASCII(value):
			return fmt.Errorf("the value of metadata %.64q must be ASCII; percent-encode it, for example", name)
		}
		headers[header] = true
		size += len(name) + len(value)
	}
	if size > maxWrittenMetadataSize {
		return fmt.Errorf("metadata of %d bytes exceeds the limit of %d for all names and values",
			size, maxWrittenMetadataSize)
	}
	return checkWrittenHeaders(a.Headers)
}

// checkWrittenHeaders applies the rules of S3 to the headers whose values it interprets.
func checkWrittenHeaders(h map[string]string) error {
	const maxRedirectSize = 2 << 10
	usesKMS := h[Encryption] == "aws:kms" || h[Encryption] == "aws:kms:dsse"
	switch {
	case h[Encryption] != "" && h[Encryption] != "AES256" && !usesKMS:
		return fmt.Errorf("header %s must be AES256, aws:kms or aws:kms:dsse", Encryption)
	case (h[EncryptionKey] != "" || h[EncryptionContext] != "") && !usesKMS:
		return fmt.Errorf("an encryption key or context needs the header %s: aws:kms", Encryption)
	case h[Redirect] != "" && (!redirectTarget.MatchString(h[Redirect]) || len(h[Redirect]) > maxRedirectSize):
		return fmt.Errorf("header %s must begin with /, http:// or https://, and have at most %d bytes",
			Redirect, maxRedirectSize)
	}
	return checkTags(h[Tagging])
}

func checkTags(header string) error {
	const (
		maxTags        = 10
		maxNameLength  = 128
		maxValueLength = 256
	)
	tags, err := url.ParseQuery(header)
	if err != nil || len(tags) > maxTags {
		return fmt.Errorf("header %s must have at most %d tags, encoded like the query of a URL", Tagging, maxTags)
	}
	for name, values := range tags {
		switch {
		case name == "", strings.HasPrefix(name, "aws:"), len(values) > 1:
			return fmt.Errorf("the name of tag %.64q is empty, reserved or repeated; use another", name)
		case utf8.RuneCountInString(name) > maxNameLength, utf8.RuneCountInString(values[0]) > maxValueLength:
			return fmt.Errorf("tag %.64q must have a name of at most %d characters and a value of at most %d",
				name, maxNameLength, maxValueLength)
		case !tagText.MatchString(name + values[0]):
			return fmt.Errorf("tag %.64q must consist of letters, digits, spaces and +-=._:/@", name)
		}
	}
	return nil
}

func isPrintableASCII(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' })
}
