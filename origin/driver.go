package origin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

// Errors from an Origin wrap one of these or the context's error. Their messages name the origin
// and contain no credentials, so they may be sent to clients, unless [Store.MessagesInErrors] is set.
var (
	// ErrNotFound means that the key names no object.
	ErrNotFound = errors.New("object not found")
	// ErrChanged means that the requested version of an object was replaced or deleted.
	ErrChanged = errors.New("object changed")
	// ErrArchived means that the object is in a storage class from which it must first be restored.
	ErrArchived = errors.New("object archived")
	// ErrInvalidKey means that a key is not canonical or leads outside the origin.
	ErrInvalidKey = errors.New("invalid key")
	// ErrDenied means that kvd's credentials are insufficient, or have never worked.
	ErrDenied = errors.New("access denied")
	// ErrCredentials means that the credentials are expired, unknown or missing. The error also matches
	// one of the others. See [BadCredentials].
	ErrCredentials = errors.New("bad credentials")
	// ErrMisconfigured means that the bucket or directory is not at the configured location, or that
	// the store does not support the request.
	ErrMisconfigured = errors.New("misconfigured")
	// ErrEmpty is the case of ErrMisconfigured in which no key in a bucket has the origin's prefix.
	ErrEmpty = fmt.Errorf("%w", ErrMisconfigured)
	// ErrUnavailable means that the store is unreachable, overloaded or failing, or has stopped
	// accepting kvd's credentials. It is the only error that an Origin retries.
	ErrUnavailable = errors.New("unavailable")
	// ErrOutage is the case of ErrUnavailable in which the store has worked before, so that its endpoint
	// is no mistake. The error may match one of the following cases too.
	ErrOutage = fmt.Errorf("%w", ErrUnavailable)
	// ErrTransient is the case of ErrOutage in which a configuration that has worked is rejected,
	// as when credentials have expired. See [Classifier].
	ErrTransient = fmt.Errorf("%w", ErrOutage)
	// ErrInternal is the case of ErrUnavailable in which the store has failed while it handled a
	// request, which may have taken effect.
	ErrInternal = fmt.Errorf("%w", ErrUnavailable)
	// ErrOverloaded is the case of ErrUnavailable in which the store asks for fewer requests.
	ErrOverloaded = fmt.Errorf("%w: overloaded", ErrUnavailable)
	// ErrRateLimited is the case of ErrOverloaded in which a quota of requests is used up. The store
	// works, but may refuse every request for minutes.
	ErrRateLimited = fmt.Errorf("%w", ErrOverloaded)
)

// IsFault reports whether err means that the origin could not answer, as opposed to an answer such
// as ErrNotFound. Another node might succeed.
func IsFault(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrDenied) || errors.Is(err, ErrMisconfigured)
}

// Object describes one version of an object.
type Object struct {
	Key     string // relative to the origin
	Size    int64  // in bytes
	Version string // opaque; changes whenever the content does
	ModTime time.Time
	// Stamp, unless it is zero, changes if the content does although Version stays the same. It can also change
	// for other reasons, and differ between hosts.
	Stamp uint32
	// VersionID, if set, lets Version be read when it is no longer current. See [Origin.FindVersion].
	VersionID string
	// Attributes is an encoded [layout.Attributes]. Listings leave it empty.
	Attributes string
	// Partial means that the object has or may have more attributes, which Stat returns.
	Partial bool
	// IsDir is set only by ListDir, for a subdirectory. Its key ends in a slash.
	IsDir bool
	// Err is set only in listings, for an entry that cannot be read. It wraps ErrInvalidKey.
	Err error
}

// ExplainSkipped returns a short text that names a listed object that has Err, and says why it is skipped.
func (obj Object) ExplainSkipped() string {
	cause := cmp.Or(errors.Unwrap(obj.Err), obj.Err) // without the origin and the whole name
	return fmt.Sprintf("%.200q: %v", obj.Key, cause)
}

// A Store is a node's definition of where origins can be: an endpoint with credentials, or a
// directory tree.
type Store struct {
	// URL is the canonical URL of all that the store covers, such as s3:// or file:///data/.
	URL string
	// Endpoint is the URL of the service, without secrets. It is empty for a provider's public one, and
	// for a directory.
	Endpoint string
	// Open returns a driver that is confined to a path in the store, which is empty or a valid key.
	// It performs no I/O, so a node can serve cached data during an outage.
	Open func(path string) (Driver, error)
	// Locate is nil unless the store's origins are in buckets. It takes the same path as Open.
	Locate func(path string) Location
	// Classifier is shared by the store's drivers. It is nil unless the store has credentials.
	Classifier *Classifier
	// MessagesInErrors means that errors quote the service's messages, which only the owner of the
	// credentials may see.
	MessagesInErrors bool

	unconfined bool // see Unconfined
}

// A Location is the place of an origin in a bucket. It is zero for a directory.
type Location struct {
	// Bucket differs between buckets, even if they have the same name. It is not meant to be shown.
	Bucket string
	Prefix string // empty or ends in a slash
}

// MaxNameSize returns the length in bytes of the longest key that can be written there.
func (l Location) MaxNameSize() int { return layout.MaxNameSize - len(l.Prefix) }

// A Driver makes single attempts at requests to one origin. It receives only valid keys, wraps this
// package's errors, returns promptly when the context is done, and is safe for concurrent use.
//
// A driver that cannot write embeds [ReadOnly]. One whose store can keep versions implements [History].
type Driver interface {
	Stat(ctx context.Context, key string) (Object, error)
	// Read describes an object and returns its bytes from r.Offset to the end of the range or of the
	// object. The context also applies to the reader.
	Read(ctx context.Context, r Range) (Object, io.ReadCloser, error)
	// List returns the first page of a listing.
	List(ctx context.Context, q Query) (Page, error)
	Writer
	Close() error
}

// Range selects bytes of an object. Length is positive.
type Range struct {
	Key            string
	Version        string // if not empty, the read fails with ErrChanged for any other version
	VersionID      string // from [History.FindVersion]; empty for the current version
	Offset, Length int64
}

// Query selects the keys that have a prefix and are greater than After.
type Query struct {
	Prefix, After string
	// Shallow replaces the keys that have a slash after the prefix with their subdirectories.
	Shallow bool
}

// Page is a part of a listing. It may be empty even if more follow.
type Page struct {
	Objects []Object
	// Unsorted means that the store is known not to list in byte order.
	Unsorted bool
	// Next returns the following page, and can be repeated if it fails. It is nil on the last page.
	// Resuming after the last key instead would lose entries in a store that lists out of order.
	Next func(context.Context) (Page, error)
}

// CheckKey returns [ErrInvalidKey] unless key is a canonical relative path; see [layout.CheckPath].
func CheckKey(key string) error {
	if err := layout.CheckPath(key); err != nil {
		return fmt.Errorf("%w: %w", ErrInvalidKey, err)
	}
	if len(key) > layout.MaxKeySize {
		return fmt.Errorf("%w: use a path of at most %d bytes", ErrInvalidKey, layout.MaxKeySize)
	}
	return nil
}

// SplitSkipped describes the name of a listed object that has Err. prefix is as much of it as a valid key can
// begin with. path is the name up to the end of the element that is at fault, so it is the same for a
// directory and all that is in it.
func SplitSkipped(name string) (prefix, path string) {
	prefix = name[:min(len(name), layout.MaxKeySize)]
	for CheckPrefix(prefix) != nil {
		prefix = prefix[:len(prefix)-1]
	}
	if i := strings.IndexByte(name[len(prefix):], '/'); i >= 0 {
		return prefix, name[:len(prefix)+i+1]
	}
	return prefix, name
}

// CheckPrefix returns [ErrInvalidKey] unless a valid key can begin with prefix.
func CheckPrefix(prefix string) error {
	if CheckKey(prefix) == nil {
		return nil
	}
	return CheckKey(prefix + "x")
}
