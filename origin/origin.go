// Package origin reads and writes the external stores that cache namespaces are filled from.
//
// An origin can be slow, hang, lie or fail, also on one node only. An [Origin] keeps that from
// affecting anything else. Around a [Driver], which makes single attempts, it puts
//
//   - a share of the node's memory for data in flight (memory.go) and of its connections (connections.go),
//   - a limit on requests that follows what the origin can take (throttle.go), for each part of it
//     that the store throttles (partition.go),
//   - a second request for a read that is far later than others (straggler.go),
//   - a timeout for each attempt (timeout.go), and retries for a few seconds (attempt.go), and
//   - a monitor that fails requests at once during an outage, and detects its end (monitor.go).
//
// Drivers report a fault that may pass, such as expired credentials, as an outage (transient.go).
//
// Writes (write.go) are conditional, and tell the caller when their outcome is unknown.
//
// An Origin does not wait out an outage, because only the caller can turn to another node. Package direct,
// which serves a client that has no cluster, does.
//
// The driver for directories is in package dirstore. Those for object stores are in package cloud,
// so that the users of the SDK do not link their libraries.
//
// This package is not public: it may change in any release.
package origin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"sync"
	"sync/atomic"
)

// Origin is a bucket, prefix or directory in a store. It is safe for concurrent use. Its methods
// never use a caller's buffer after they have returned.
type Origin struct {
	url        string
	location   Location
	driver     Driver
	partitions *partitions
	stragglers stragglers
	monitor    *monitor
	classifier *Classifier // of the store; may be nil

	mayBeEmpty  bool
	mark        mark
	awaitPermit func(context.Context) error // nil if none is required

	readTimeouts, writeTimeouts timeoutEstimator

	order   atomic.Int32           // see orderUnknown
	scanned atomic.Uint64          // see ScannedPages
	served  atomic.Pointer[string] // the key of the latest request that succeeded

	recoveries atomic.Uint64 // the monitor's count of ended outages, as of the last reset of partitions

	enforced sync.Map // for each condition that has been tested, whether the bucket enforces it
}

// Open returns the origin at a canonical URL (see objecturl.URL.Dir), in the narrowest store that
// contains it. It performs no I/O. The origins of a node share one Memory.
func Open(stores []Store, url string, memory *Memory) (*Origin, error) {
	driver, err := openDriver(stores, url)
	if err != nil {
		return nil, fmt.Errorf("%.256s: %w: %w", url, ErrMisconfigured, err)
	}
	store, _ := storeOf(stores, url)
	o := newOrigin(url, Locate(stores, url), driver, memory)
	o.classifier = store.Classifier
	return o, nil
}

func newOrigin(url string, location Location, driver Driver, memory *Memory) *Origin {
	return &Origin{
		url:        url,
		location:   location,
		driver:     driver,
		partitions: newPartitions(memory, nil),
		monitor:    newMonitor(),
	}
}

// Locate returns the location of the origin at a canonical URL, or zero if it is not in a bucket.
func Locate(stores []Store, url string) Location {
	if s, path := storeOf(stores, url); s.Locate != nil {
		return s.Locate(path)
	}
	return Location{}
}

func openDriver(stores []Store, url string) (Driver, error) {
	if err := CheckInStores(stores, url); err != nil {
		return nil, err
	}
	s, path := storeOf(stores, url)
	if path != "" && CheckKey(path) != nil {
		return nil, errors.New(`the path is too long, or has control characters or empty, "." or ".." elements`)
	}
	return s.Open(path)
}

// ShareMonitor makes o and another origin with the same URL notice outages together. They keep their own limits,
// and report the same [Origin.Fault]. Closing either ends the probes of both. Call it before any other method.
func (o *Origin) ShareMonitor(other *Origin) {
	o.monitor.close()
	o.monitor = other.monitor
}

// URL returns the URL that was passed to Open.
func (o *Origin) URL() string { return o.url }

// Close stops the origin's background work. It does not wait for file system calls that hang.
func (o *Origin) Close() error {
	o.monitor.close()
	return o.driver.Close()
}

// Reserve waits until the origin may have n more bytes of data in flight for a key, or for the listing
// of a prefix. Call it before allocating the buffers for a read, and call release once when they are
// free.
func (o *Origin) Reserve(ctx context.Context, key string, n int) (release func(), err error) {
	return o.partitions.reserve(ctx, key, int64(n))
}

// Fault returns the reason why this node cannot use the origin at present, or nil.
func (o *Origin) Fault() *Fault { return o.monitor.fault() }

// outage returns the cause of an outage that concerns a key, or nil. A store that refuses all that
// it is asked for may still serve other prefixes, unless it has said that a quota is used up.
func (o *Origin) outage(key string, probe operation) error {
	err := o.monitor.outage(probe)
	perPrefix := errors.Is(err, ErrOverloaded) && !errors.Is(err, ErrRateLimited)
	if perPrefix && !o.partitions.isThrottled(key, partitionLifetime) {
		return nil
	}
	return err
}

// Stat returns the current version of the object at key.
func (o *Origin) Stat(ctx context.Context, key string) (Object, error) {
	var obj Object
	err := o.request(ctx, key, func(ctx context.Context) (err error) {
		obj, err = o.driver.Stat(ctx, key)
		return err
	})
	return obj.withoutMarkerData(), o.wrap("stat", key, err)
}

// ReadAt is like ReadRange with the buffer p.
func (o *Origin) ReadAt(ctx context.Context, obj Object, p []byte, off int64) error {
	return o.ReadRange(ctx, obj, off, len(p), func(Object) []byte { return p })
}

// ReadRange reads the n bytes of obj that start at offset off. It uses one request, and resumes it if
// it breaks. The range must lie within obj.Size. It returns [ErrChanged] if obj.Version is no longer
// current or, if obj has a VersionID, no longer kept.
//
// It calls alloc at most once, for a buffer of n bytes, and only when the origin has answered. So a
// request that waits holds no buffer. alloc gets the object as that answer describes it. After an error,
// the buffer's contents are undefined.
func (o *Origin) ReadRange(ctx context.Context, obj Object, off int64, n int, alloc func(Object) []byte) error {
	if off < 0 || off > obj.Size || int64(n) > obj.Size-off {
		return o.wrap("read", obj.Key,
			fmt.Errorf("%d bytes at offset %d exceed the object's size of %d: %w", n, off, obj.Size, fs.ErrInvalid))
	}
	if n == 0 {
		return nil
	}
	t := &transfer{object: obj, offset: off, missing: n, alloc: alloc}
	err := o.requestData(ctx, obj.Key, func(ctx context.Context, received func(int)) error {
		return t.resume(ctx, o.driver, received)
	})
	return o.wrap("read", obj.Key, err)
}

// ReadFirst returns the current version of the object at key and its first n bytes, or all of them
// if it is shorter. n must be positive. Unlike Stat followed by ReadAt, it takes one request. It calls
// alloc at most once, for a buffer of the given size.
func (o *Origin) ReadFirst(
	ctx context.Context, key string, n int, alloc func(size int) []byte,
) (Object, []byte, error) {
	if IsMarker(key) {
		obj, err := o.Stat(ctx, key)
		return obj, nil, err
	}
	var t *transfer
	var data []byte
	err := o.requestData(ctx, key, func(ctx context.Context, received func(int)) error {
		if t != nil {
			return t.resume(ctx, o.driver, received)
		}
		obj, body, err := o.driver.Read(ctx, Range{Key: key, Length: int64(n)})
		if err != nil {
			return err
		}
		defer body.Close()
		if size := int(min(int64(n), obj.Size)); size > 0 {
			data = alloc(size)[:size]
		}
		t = &transfer{object: obj, missing: len(data), buf: data}
		return t.fill(body, received)
	})
	if err != nil {
		return Object{}, nil, o.wrap("read", key, err)
	}
	return t.object, data, nil
}

// requestData is like request for the bytes of an object. Only a bucket's stragglers are sent again:
// a file system call cannot be canceled, and the Hub has a quota of requests.
func (o *Origin) requestData(ctx context.Context, key string, read readFunc) error {
	isThrottled := func() bool { return o.partitions.isThrottled(key, refusalPause) }
	return o.request(ctx, key, func(ctx context.Context) error {
		received := watchdogOf(ctx).received
		if o.location.Bucket == "" {
			return read(ctx, received)
		}
		return o.stragglers.run(ctx, read, received, isThrottled)
	})
}

// A transfer is the state of a read that lasts across attempts.
type transfer struct {
	object  Object
	offset  int64  // in the object, of the next byte
	missing int    // bytes at the end of buf
	buf     []byte // nil until alloc has been called
	alloc   func(Object) []byte
}

// resume requests the bytes that are still missing.
func (t *transfer) resume(ctx context.Context, driver Driver, received func(int)) error {
	obj, body, err := driver.Read(ctx, Range{
		Key:       t.object.Key,
		Version:   t.object.Version,
		VersionID: t.object.VersionID,
		Offset:    t.offset,
		Length:    int64(t.missing),
	})
	if errors.Is(err, ErrNotFound) {
		return fmt.Errorf("%w: the object was deleted", ErrChanged)
	}
	if err != nil {
		return err
	}
	defer body.Close()
	// Some proxies and S3-compatible stores ignore conditions.
	if obj.Version != t.object.Version || obj.Size != t.object.Size {
		return ErrChanged
	}
	if t.buf == nil {
		t.buf = t.alloc(obj)
	}
	return t.fill(body, received)
}

var errTruncated = fmt.Errorf("%w: the response was truncated", ErrUnavailable)

func (t *transfer) fill(body io.Reader, received func(int)) error {
	for t.missing > 0 {
		n, err := body.Read(t.buf[len(t.buf)-t.missing:])
		t.missing -= n
		t.offset += int64(n)
		received(n)
		switch {
		case t.missing == 0:
		case errors.Is(err, io.EOF):
			return errTruncated
		case err != nil:
			return err
		}
	}
	return nil
}

// Check verifies that the origin exists and can be listed, and that an object can be read if it
// finds one near the top in time. It accepts an empty directory, which may be filled later.
func (o *Origin) Check(ctx context.Context) error { return o.CheckPrefix(ctx, "") }

// CheckPrefix is like Check, but accesses only a directory of the origin.
func (o *Origin) CheckPrefix(ctx context.Context, dir string) error {
	var readErr error
	for obj, err := range o.samples(ctx, dir) {
		if err != nil {
			return err
		}
		_, _, readErr = o.ReadFirst(ctx, obj.Key, 1, func(size int) []byte { return make([]byte, size) })
		if !IsFault(readErr) {
			return nil
		}
		if !errors.Is(readErr, ErrDenied) {
			return readErr
		}
	}
	return readErr
}

// samples yields a few objects near the top of a directory, or an error if that cannot be listed.
func (o *Origin) samples(ctx context.Context, dir string) iter.Seq2[Object, error] {
	const maxDepth, maxEntries = 8, 16
	return func(yield func(Object, error) bool) {
		prefix := dir
		for depth := range maxDepth {
			subdirectory := ""
			entries := 0
			for obj, err := range o.Scan(ctx, prefix, true) {
				switch {
				case err != nil && depth == 0 && !errors.Is(err, ErrEmptyDir):
					yield(Object{}, err)
					return
				case err != nil || obj.Err != nil:
				case obj.IsDir:
					subdirectory = obj.Key
				case IsMarker(obj.Key):
				case !yield(obj, nil):
					return
				}
				entries++
				if entries == maxEntries {
					break
				}
			}
			if subdirectory == "" {
				return
			}
			prefix = subdirectory
		}
	}
}

// wrap adds the origin's URL, the operation and the key to err, and says whether it is an [ErrOutage].
func (o *Origin) wrap(op, key string, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, ErrUnavailable) && o.HasWorked() {
		err = outageError{err}
	}
	return fmt.Errorf("%s: %s %q: %w", o.url, op, key, err)
}
