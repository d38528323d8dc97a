package cloud

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/url"
	"strings"
	"time"

	"gocloud.dev/blob"

	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// defaultStallTimeout is how long a request may go without receiving data. It does not limit
	// the total time, so a slow transfer still completes.
	defaultStallTimeout = 10 * time.Second
	listTimeout         = time.Minute // per page
	listPageSize        = 1000
	maxIdleConns        = 256
)

// asFunc exposes a provider's own request or response type. See https://gocloud.dev/concepts/as/.
type asFunc = func(any) bool

// A provider implements the S3- or GCS-specific operations that the portable blob API of
// gocloud.dev lacks.
type provider interface {
	// version returns the version in an object's attributes or listing entry, or "".
	version(response asFunc) string
	// startAfter makes a listing start at or just after key.
	startAfter(request asFunc, key string)
	// requireVersion makes a read fail unless the object has the given version, if it is not empty.
	requireVersion(request asFunc, version string) error
	// served returns the object version and the starting offset that the store reported in its
	// response to a read.
	served(reader asFunc) (version string, offset int64)
	// status returns the HTTP status and the provider's error code in err, if any.
	status(err error) (status int, code string)
}

// bucket is the origin.Driver for object stores.
type bucket struct {
	blob         *blob.Bucket
	provider     provider
	transport    *http.Transport
	prefix       string // empty or ends in a slash
	stallTimeout time.Duration
}

// httpClient returns a client that uses t and does not follow redirects, which could otherwise make
// a node fetch from an address that its operator did not configure.
func (b *bucket) httpClient(t *http.Transport) *http.Client {
	t.MaxIdleConns = maxIdleConns
	t.MaxIdleConnsPerHost = maxIdleConns
	t.DisableCompression = true
	b.transport = t
	return &http.Client{
		Transport:     t,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

func (b *bucket) Close() error {
	b.transport.CloseIdleConnections()
	return b.blob.Close()
}

func (b *bucket) Stat(ctx context.Context, key string) (origin.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, b.stallTimeout)
	defer cancel()
	attrs, err := b.blob.Attributes(ctx, b.prefix+key)
	if err == nil {
		return b.object(key, attrs.Size, attrs.ModTime, attrs.As)
	}
	// The response to a HEAD request has no error code. A listing distinguishes a missing bucket
	// from a missing object, and an expired token from other bad requests.
	if status, _ := b.provider.status(err); status == http.StatusNotFound || status == http.StatusBadRequest {
		_, _, listErr := b.listPage(ctx, blob.FirstPageToken, 1, key, "", "")
		if errors.Is(listErr, errNoBucket) || listErr != nil && status == http.StatusBadRequest {
			return origin.Object{}, listErr
		}
	}
	return origin.Object{}, b.classify(err)
}

func (b *bucket) object(key string, size int64, modTime time.Time, response asFunc) (origin.Object, error) {
	obj := origin.Object{Key: key, Size: size, ModTime: modTime, Version: b.provider.version(response)}
	if obj.Version == "" && size > 0 {
		return origin.Object{}, fmt.Errorf("%w: the store reports no version for %q", origin.ErrMisconfigured, key)
	}
	return obj, nil
}

func (b *bucket) List(ctx context.Context, prefix, after string) iter.Seq2[origin.Object, error] {
	return b.list(ctx, prefix, "", after)
}

func (b *bucket) ListDir(ctx context.Context, prefix, after string) iter.Seq2[origin.Object, error] {
	return b.list(ctx, prefix, "/", after)
}

func (b *bucket) list(ctx context.Context, prefix, delimiter, after string) iter.Seq2[origin.Object, error] {
	return func(yield func(origin.Object, error) bool) {
		for token := blob.FirstPageToken; len(token) > 0; {
			var page []*blob.ListObject
			var next []byte
			err := origin.Retry(ctx, func() (err error) {
				page, next, err = b.listPage(ctx, token, listPageSize, prefix, delimiter, after)
				return err
			})
			if err != nil {
				yield(origin.Object{}, err)
				return
			}
			for _, entry := range page {
				key, ok := strings.CutPrefix(entry.Key, b.prefix)
				if !ok || key <= after {
					continue
				}
				obj := origin.Object{Key: key, IsDir: true}
				if !entry.IsDir {
					obj, err = b.object(key, entry.Size, entry.ModTime, entry.As)
				}
				if !yield(obj, err) || err != nil {
					return
				}
			}
			token = next
		}
	}
}

func (b *bucket) listPage(
	ctx context.Context, token []byte, size int, prefix, delimiter, after string,
) (page []*blob.ListObject, next []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	page, next, err = b.blob.ListPage(ctx, token, size, &blob.ListOptions{
		Prefix: b.prefix + prefix, Delimiter: delimiter,
		BeforeList: func(request asFunc) error {
			if after != "" {
				b.provider.startAfter(request, b.prefix+after)
			}
			return nil
		},
	})
	if err = b.classify(err); errors.Is(err, origin.ErrNotFound) {
		err = errNoBucket
	}
	return page, next, err
}

func (b *bucket) ReadFirst(ctx context.Context, key string, n int) (origin.Object, []byte, error) {
	readCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(b.stallTimeout, cancel)
	defer watchdog.Stop()

	r, err := b.blob.NewRangeReader(readCtx, b.prefix+key, 0, int64(n), &blob.ReaderOptions{
		BeforeRead: func(request asFunc) error { return b.provider.requireVersion(request, "") },
	})
	if status, _ := b.provider.status(err); status == http.StatusRequestedRangeNotSatisfiable {
		obj, err := b.Stat(ctx, key) // an empty object has no first byte
		if obj.Size > 0 {
			return origin.Object{}, nil, origin.ErrChanged
		}
		return obj, nil, err
	}
	if err != nil {
		return origin.Object{}, nil, b.classify(err)
	}
	defer r.Close()
	version, offset := b.provider.served(r.As)
	if version == "" || offset != 0 || r.Size() < 0 {
		return origin.Object{}, nil, fmt.Errorf("%w: the store's response has no version or the wrong range", origin.ErrMisconfigured)
	}
	obj := origin.Object{Key: key, Size: r.Size(), Version: version, ModTime: r.ModTime()}
	data := make([]byte, min(int64(n), obj.Size))
	return obj, data, b.readFull(r, data, watchdog)
}

func (b *bucket) ReadAt(ctx context.Context, obj origin.Object, p []byte, off int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(b.stallTimeout, cancel)
	defer watchdog.Stop()

	r, err := b.blob.NewRangeReader(ctx, b.prefix+obj.Key, off, int64(len(p)), &blob.ReaderOptions{
		BeforeRead: func(request asFunc) error { return b.provider.requireVersion(request, obj.Version) },
	})
	if err != nil {
		return b.classify(err)
	}
	defer r.Close()
	// Some proxies and S3-compatible stores ignore conditions or ranges.
	if version, offset := b.provider.served(r.As); version != obj.Version || r.Size() != obj.Size {
		return origin.ErrChanged
	} else if offset != off {
		return fmt.Errorf("%w: the store does not support range requests", origin.ErrMisconfigured)
	}
	return b.readFull(r, p, watchdog)
}

// readFull fills p from r, and restarts the watchdog whenever data arrives.
func (b *bucket) readFull(r io.Reader, p []byte, watchdog *time.Timer) error {
	for len(p) > 0 {
		watchdog.Reset(b.stallTimeout)
		n, err := r.Read(p)
		p = p[n:]
		if err != nil && (len(p) > 0 || !errors.Is(err, io.EOF)) {
			return b.classify(err)
		}
	}
	return nil
}

var (
	errNoBucket = fmt.Errorf("%w: the bucket does not exist; check the node's --origin flag",
		origin.ErrMisconfigured)
	errNoCredentials = fmt.Errorf("%w: failed to obtain credentials; configure them in the node's "+
		"environment, or add ?anonymous=true to the URL of a public bucket", origin.ErrDenied)
)

// classify converts an SDK error to an origin error. It drops the SDK's message, because stores
// echo access keys, session tokens and signatures in their responses.
func (b *bucket) classify(err error) error {
	if err == nil {
		return nil
	}
	for _, known := range []error{errNoCredentials, origin.ErrChanged} {
		if errors.Is(err, known) {
			return known
		}
	}
	if status, code := b.provider.status(err); status >= http.StatusMultipleChoices {
		return statusError(status, code)
	}
	cause := "the response was truncated or malformed"
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		// If the caller canceled the request, origin.Origin reports that instead.
		cause = "the response stalled"
	} else if urlErr, ok := errors.AsType[*url.Error](err); ok {
		cause = urlErr.Err.Error()
	}
	return fmt.Errorf("%w: %s", origin.ErrUnavailable, cause)
}

func statusError(status int, code string) error {
	response := strings.TrimSpace(fmt.Sprintf("HTTP %d %.40s", status, code))
	switch {
	case code == "NoSuchBucket":
		return errNoBucket
	case status == http.StatusNotFound:
		return origin.ErrNotFound
	case status == http.StatusPreconditionFailed, status == http.StatusRequestedRangeNotSatisfiable:
		return origin.ErrChanged
	case status == http.StatusUnauthorized, status == http.StatusForbidden,
		code == "ExpiredToken", code == "InvalidToken", code == "TokenRefreshRequired":
		return fmt.Errorf("%w (%s): check the node's credentials and their permissions", origin.ErrDenied, response)
	case status >= http.StatusInternalServerError, status == http.StatusTooManyRequests,
		status == http.StatusRequestTimeout, code == "RequestTimeout":
		return fmt.Errorf("%w (%s)", origin.ErrUnavailable, response)
	}
	return fmt.Errorf("%w (%s): check the region and endpoint parameters of the node's --origin flag",
		origin.ErrMisconfigured, response)
}
