// Package origin reads the external stores that cache namespaces are filled from.
//
// An [Origin] adds key validation, retries and statistics to a [Driver]. This package has the
// driver for directories. The drivers for object stores are in package cloud, so that only the kvd
// binary links their SDKs.
package origin

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// Errors from an Origin wrap one of these or the context's error. Their messages name the origin
// and contain no credentials, so they may be sent to clients.
var (
	// ErrNotFound means that the key names no object.
	ErrNotFound = errors.New("object not found")
	// ErrChanged means that the requested version of an object was replaced or deleted.
	ErrChanged = errors.New("object changed")
	// ErrInvalidKey means that a key is not canonical or leads outside the origin.
	ErrInvalidKey = errors.New("invalid key")
	// ErrDenied means that the node's credentials are missing, wrong, expired or insufficient.
	ErrDenied = errors.New("access denied")
	// ErrMisconfigured means that the bucket or directory is not at the configured location, or that
	// the store does not support the request.
	ErrMisconfigured = errors.New("misconfigured")
	// ErrUnavailable means that the store is unreachable, overloaded or failing. It is the only
	// error that an Origin retries.
	ErrUnavailable = errors.New("unavailable")
)

// Retries back off for two to three seconds in total. retryWindow ends them earlier when the
// attempts themselves are slow.
const (
	maxRetries     = 6
	initialBackoff = 50 * time.Millisecond
	retryWindow    = 15 * time.Second
)

// Object describes one version of an object.
type Object struct {
	Key     string // relative to the origin
	Size    int64  // in bytes
	Version string // opaque; changes whenever the content does
	ModTime time.Time
	// IsDir is set only by ListDir, for a subdirectory. Its key ends in a slash.
	IsDir bool
	// Err is set only in listings, for an entry that cannot be read. It wraps ErrInvalidKey.
	Err error
}

// A Driver makes a single attempt at each operation of [Origin]. It receives only valid keys and
// non-empty ranges, wraps this package's errors, and is safe for concurrent use.
//
// Listings are the exception: a driver repeats a failed page itself, with [Retry]. Resuming after the
// last key would lose entries in a store that lists out of order.
type Driver interface {
	Stat(ctx context.Context, key string) (Object, error)
	List(ctx context.Context, prefix, after string) iter.Seq2[Object, error]
	ListDir(ctx context.Context, prefix, after string) iter.Seq2[Object, error]
	ReadFirst(ctx context.Context, key string, n int) (Object, []byte, error)
	ReadAt(ctx context.Context, obj Object, p []byte, off int64) error
	Close() error
}

// Origin is a named, read-only store. It is safe for concurrent use.
type Origin struct {
	name   string
	driver Driver
}

// New returns an origin that reads through driver d. Closing the origin closes d.
func New(name string, d Driver) *Origin { return &Origin{name: name, driver: d} }

// Name returns the name by which namespaces refer to the origin.
func (o *Origin) Name() string { return o.name }

// Close closes the driver.
func (o *Origin) Close() error { return o.driver.Close() }

// CheckKey returns [ErrInvalidKey] unless key is a canonical relative path. File systems and HTTP
// servers normalize other paths, which could then alias another key or escape the origin.
func CheckKey(key string) error {
	if key == "." || !fs.ValidPath(key) || strings.ContainsFunc(key, func(r rune) bool { return r < ' ' }) {
		return fmt.Errorf(`%w: use a relative UTF-8 path without control characters `+
			`and without empty, "." or ".." elements`, ErrInvalidKey)
	}
	if len(key) > layout.MaxKeySize {
		return fmt.Errorf("%w: use a path of at most %d bytes", ErrInvalidKey, layout.MaxKeySize)
	}
	// Some S3 servers treat a backslash as a separator.
	if strings.Contains(key, `\`) {
		return CheckKey(strings.ReplaceAll(key, `\`, "/"))
	}
	return nil
}

// CheckPrefix returns [ErrInvalidKey] unless a valid key can begin with prefix.
func CheckPrefix(prefix string) error {
	if CheckKey(prefix) == nil {
		return nil
	}
	return CheckKey(prefix + "x")
}

// ReadFirst returns the current version of the object at key and its first n bytes, or all of them
// if it is shorter. n must be positive. Unlike Stat followed by ReadAt, it takes one request.
func (o *Origin) ReadFirst(ctx context.Context, key string, n int) (obj Object, data []byte, err error) {
	if err = CheckKey(key); err == nil {
		err = Retry(ctx, func() (err error) {
			obj, data, err = o.driver.ReadFirst(ctx, key, n)
			return err
		})
	}
	if err != nil {
		return Object{}, nil, o.wrap("read", key, err)
	}
	return obj, data, nil
}

// Stat returns the current version of the object at key.
func (o *Origin) Stat(ctx context.Context, key string) (obj Object, err error) {
	if err = CheckKey(key); err == nil {
		err = Retry(ctx, func() (err error) {
			obj, err = o.driver.Stat(ctx, key)
			return err
		})
	}
	return obj, o.wrap("stat", key, err)
}

// ReadAt fills p with the bytes of obj that start at the given offset. The range must lie within
// obj.Size. It returns [ErrChanged] if obj.Version is no longer current. After an error, p is
// undefined.
func (o *Origin) ReadAt(ctx context.Context, obj Object, p []byte, off int64) error {
	err := CheckKey(obj.Key)
	if err == nil && (off < 0 || off > obj.Size || int64(len(p)) > obj.Size-off) {
		err = fmt.Errorf("%d bytes at offset %d exceed the object's size of %d: %w", len(p), off, obj.Size, fs.ErrInvalid)
	}
	if err == nil && len(p) > 0 {
		err = Retry(ctx, func() error { return o.driver.ReadAt(ctx, obj, p, off) })
	}
	if errors.Is(err, ErrNotFound) {
		err = fmt.Errorf("%w: the object was deleted", ErrChanged)
	}
	return o.wrap("read", obj.Key, err)
}

// List yields the objects whose keys have the given prefix and are greater than the "after"
// argument, in byte order if the store keeps that order. Among the objects with invalid keys, it skips those that are empty or
// directory markers, and sets Err for the others. An error ends the sequence.
func (o *Origin) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return o.list(ctx, prefix, after, o.driver.List)
}

// ListDir is like List, but in place of the keys that have a slash after the prefix it yields their
// subdirectories. Its cost does not depend on what they contain.
func (o *Origin) ListDir(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return o.list(ctx, prefix, after, o.driver.ListDir)
}

type listFunc func(ctx context.Context, prefix, after string) iter.Seq2[Object, error]

func (o *Origin) list(ctx context.Context, prefix, after string, list listFunc) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		if err := CheckPrefix(prefix); err != nil {
			yield(Object{}, o.wrap("list", prefix, err))
			return
		}
		for obj, err := range list(ctx, prefix, after) {
			if err != nil {
				yield(Object{}, o.wrap("list", prefix, err))
				return
			}
			if obj.IsDir {
				obj.Err = CheckKey(strings.TrimSuffix(obj.Key, "/"))
			} else if obj.Err == nil {
				obj.Err = CheckKey(obj.Key)
				if obj.Err != nil && (obj.Size == 0 || strings.HasSuffix(obj.Key, "/")) {
					continue
				}
			}
			obj.Err = o.wrap("list", obj.Key, obj.Err)
			if !yield(obj, nil) {
				return
			}
		}
	}
}

// Retry calls the given function, and repeats it with jittered exponential backoff for as long as
// it returns ErrUnavailable.
func Retry(ctx context.Context, attempt func() error) error {
	start := time.Now()
	for n := 0; ctx.Err() == nil; n++ {
		err := attempt()
		if err != nil && ctx.Err() != nil {
			break
		}
		if !errors.Is(err, ErrUnavailable) || n == maxRetries || time.Since(start) > retryWindow {
			return err
		}
		backoff := initialBackoff << n
		if !syncutil.Sleep(ctx, backoff/2+rand.N(backoff/2)) {
			return fmt.Errorf("%w (%w)", err, ctx.Err())
		}
	}
	return ctx.Err()
}

// wrap adds the origin's name, the operation and the key to err.
func (o *Origin) wrap(op, key string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("origin %s: %s %q: %w", o.name, op, key, err)
}
