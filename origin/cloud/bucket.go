package cloud

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/origin"
)

const (
	listPageSize = 1000
	// Limits on what a store may claim about an object.
	maxVersionBytes = 256
	maxObjectBytes  = 1 << 48
)

// An api makes requests to one bucket. Its keys are those of the bucket, byte for byte. It returns
// origin errors, and leaves it to the bucket to check the responses. A size that a response lacks is -1.
type api interface {
	// head describes the current version, or else one whose ID is from historyAPI.findVersion.
	head(ctx context.Context, key, versionID string) (obj origin.Object, writeID string, err error)
	get(ctx context.Context, r origin.Range) (download, error)
	// list returns a page and the token of the next, which is empty after the last.
	list(ctx context.Context, q origin.Query, token string, limit int) (objects []origin.Object, next string, err error)
	// reloadCredentials is called when the store has rejected them.
	reloadCredentials()
	close()
}

// An orderAPI is an api that can tell, at the latest after a listing, that its store does not keep byte order.
type orderAPI interface {
	unsorted() bool
}

// A download is the response to a read.
type download struct {
	object       origin.Object // its Size is the length of the body
	contentRange string
	body         io.ReadCloser
}

// newBucket returns the driver for the keys that have a prefix, which is empty or ends in a slash.
func newBucket(a api, prefix string, classifier *origin.Classifier) origin.Driver {
	b := &bucket{api: a, prefix: prefix, classifier: classifier}
	switch writer := a.(type) {
	case assembleAPI:
		return assemblingBucket{writableBucket{b, writer}, writer}
	case writeAPI:
		return writableBucket{b, writer}
	}
	return readOnlyBucket{bucket: b}
}

type readOnlyBucket struct {
	*bucket
	origin.ReadOnly
}

// bucket is the reading half of a driver. It trusts nothing in the store's responses.
type bucket struct {
	api        api
	prefix     string             // empty or ends in a slash
	classifier *origin.Classifier // shared by the origins of a store
	served     servedRequests
}

func (b *bucket) Close() error {
	b.api.close()
	return nil
}

func (b *bucket) HasSnapshots() bool {
	s, ok := b.api.(origin.Snapshotter)
	return ok && s.HasSnapshots()
}

func (b *bucket) CurrentSnapshot(ctx context.Context) (name string, err error) {
	root := readRequest{kind: listRequest, key: b.prefix, shallow: true} // which needs the same permission
	err = b.authorizedRead(ctx, root, func() (err error) {
		name, err = b.api.(origin.Snapshotter).CurrentSnapshot(ctx)
		return err
	})
	return name, err
}

// authorized runs a request, repeats it with reloaded credentials if it is denied, and classifies its
// outcome.
func (b *bucket) authorized(ctx context.Context, request func() error) error {
	err := request()
	if errors.Is(err, origin.ErrDenied) {
		b.api.reloadCredentials()
		err = request()
	}
	if errors.Is(err, errBadSignature) {
		err = b.explainBadSignature(ctx, request)
	}
	return b.classifier.Classify(err)
}

// explainBadSignature returns the outcome of a request whose signature was rejected. The secret is at
// fault, and may be about to be replaced, if the signature of the simplest request is rejected too.
func (b *bucket) explainBadSignature(ctx context.Context, request func() error) error {
	_, _, err := b.api.list(ctx, origin.Query{Prefix: b.prefix, Shallow: true}, "", 1)
	switch {
	case errors.Is(err, errBadSignature):
		return origin.BadCredentials(err)
	case errors.Is(err, origin.ErrUnavailable):
		return origin.Answered(err)
	}
	return request() // the secret may have been replaced in the meantime
}

// explainRefusal returns the outcome of a HEAD request that was refused. Its response has no body, which
// would give the cause, so this repeats it as a GET.
func explainRefusal(ctx context.Context, a api, key, versionID string, refusal error) error {
	d, err := a.get(ctx, origin.Range{Key: key, VersionID: versionID, Length: 1})
	if origin.IsFault(err) || errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrInvalidKey) {
		return err
	}
	if err == nil {
		_ = d.body.Close()
	}
	// Both requests need the same permission, so the cause has passed.
	return replaceCause(refusal, explain(origin.ErrUnavailable,
		"the service refused to describe an object that it serves; check that no proxy blocks HEAD requests"))
}

func malformed(what string) error {
	return fmt.Errorf("%w: %s; check that the endpoint is that of an object storage service",
		origin.ErrUnavailable, what)
}

// checkObject fails unless the store has described an object well enough to read it.
func checkObject(obj origin.Object) error {
	switch {
	case obj.Size < 0 || obj.Size > maxObjectBytes:
		return malformed("the response has no valid size")
	case obj.Version == "" && obj.Size > 0, len(obj.Version) > maxVersionBytes:
		return malformed("the response has no valid ETag or generation")
	}
	return nil
}

func (b *bucket) Stat(ctx context.Context, key string) (origin.Object, error) {
	var obj origin.Object
	err := b.authorizedRead(ctx, readRequest{kind: headRequest, key: b.prefix + key}, func() (err error) {
		obj, _, err = b.describe(ctx, key)
		return err
	})
	if err != nil {
		return origin.Object{}, err
	}
	return b.withTags(ctx, obj)
}

// describe is like head, but does not take a missing bucket for a missing key. The response to a HEAD
// request has no body, which would tell the two apart, so describe repeats the request as a GET.
func (b *bucket) describe(ctx context.Context, key string) (obj origin.Object, writeID string, err error) {
	obj, writeID, err = b.head(ctx, key)
	if !errors.Is(err, errNoKeyOrBucket) {
		return obj, writeID, err
	}
	err = b.repeat(ctx, readRequest{kind: getRequest, key: b.prefix + key})
	if errors.Is(err, errMissing) || errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrUnavailable) {
		return origin.Object{}, "", err
	}
	return b.head(ctx, key) // the bucket or the key may have appeared in the meantime
}

// inspect waits for a missing bucket as Stat does. It returns any other denial at once, because a
// role may be allowed to write without reading.
func (b *bucket) inspect(ctx context.Context, key string) (obj origin.Object, writeID string, err error) {
	send := func() (err error) {
		obj, writeID, err = b.describe(ctx, key)
		return err
	}
	err = b.authorized(ctx, send)
	if errors.Is(err, errMissing) {
		err = b.explainDenial(ctx, readRequest{kind: headRequest, key: b.prefix + key}, send, err)
	}
	return obj, writeID, err
}

func (b *bucket) head(ctx context.Context, key string) (obj origin.Object, writeID string, err error) {
	obj, writeID, err = b.api.head(ctx, b.prefix+key, "")
	if err != nil {
		return origin.Object{}, "", err
	}
	if obj.Version == "" { // a proxy may have answered, with an empty page
		return origin.Object{}, "", malformed("the response has no ETag or generation")
	}
	obj.Key = key
	return obj, writeID, checkObject(obj)
}

func (b *bucket) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	absolute := r
	absolute.Key = b.prefix + r.Key
	var d download
	request := readRequest{kind: getRequest, key: absolute.Key, versionID: r.VersionID}
	err := b.authorizedRead(ctx, request, func() (err error) {
		d, err = b.api.get(ctx, absolute)
		return err
	})
	if errors.Is(err, errRange) && r.Version == "" {
		obj, err := b.Stat(ctx, r.Key) // an empty object has no first byte
		if err == nil && obj.Size > 0 {
			err = origin.ErrChanged
		}
		return obj, http.NoBody, err
	}
	if err != nil {
		return origin.Object{}, nil, err
	}
	obj, err := d.check(r)
	if err != nil {
		_ = d.body.Close()
		return origin.Object{}, nil, err
	}
	return obj, body{io.LimitReader(d.body, r.Length), d.body}, nil
}

// check returns the object that d is a part of, provided that d starts where r does.
func (d download) check(r origin.Range) (origin.Object, error) {
	obj := d.object
	obj.Key = r.Key
	var first int64
	if d.contentRange != "" {
		var err error
		first, obj.Size, err = parseContentRange(d.contentRange)
		if err != nil {
			return origin.Object{}, malformed("the response has an invalid range")
		}
	}
	if obj.Version == "" {
		return origin.Object{}, malformed("the response has no ETag or generation")
	}
	if first != r.Offset && (r.Version == "" || r.Version == obj.Version) {
		return origin.Object{}, fmt.Errorf("%w: the service does not support range requests; use one that does",
			origin.ErrMisconfigured)
	}
	return obj, checkObject(obj)
}

// parseContentRange parses "bytes FIRST-LAST/SIZE".
func parseContentRange(header string) (first, size int64, err error) {
	span, total, _ := strings.Cut(strings.TrimPrefix(header, "bytes "), "/")
	start, end, _ := strings.Cut(span, "-")
	first, firstErr := strconv.ParseInt(start, 10, 64)
	_, lastErr := strconv.ParseInt(end, 10, 64)
	size, sizeErr := strconv.ParseInt(total, 10, 64)
	return first, size, errors.Join(firstErr, lastErr, sizeErr)
}

// body converts the errors of a response's body to origin errors.
type body struct {
	data io.Reader
	io.Closer
}

func (b body) Read(p []byte) (int, error) {
	n, err := b.data.Read(p)
	if err != nil && err != io.EOF {
		err = transportError(err)
	}
	return n, err
}

func (b *bucket) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	if a, ok := b.api.(directoryAPI); ok && a.isDirectoryBucket() && !q.Shallow && !isDirectory(q.Prefix) {
		return b.listMatches(ctx, q)
	}
	return b.listPage(ctx, q, cursor{})
}

// IsUnsorted implements origin.OrderReporter.
func (b *bucket) IsUnsorted() bool {
	order, ok := b.api.(orderAPI)
	return ok && order.unsorted()
}

// list is like api.list. A listing names no key, so only its bucket can be missing.
func (b *bucket) list(ctx context.Context, q origin.Query, token string, limit int) ([]origin.Object, string, error) {
	objects, next, err := b.api.list(ctx, q, token, limit)
	if errors.Is(err, origin.ErrNotFound) {
		return nil, "", errNoBucket
	}
	return objects, next, err
}

// A cursor is a position in a listing. It detects a store whose tokens repeat, with Brent's algorithm.
type cursor struct {
	token string
	pages int
	saved string // the token at the last power of two
}

func (c cursor) advance(token string) (cursor, error) {
	if token == c.token || token == c.saved {
		return cursor{}, malformed("the listing repeats itself")
	}
	c.token = token
	c.pages++
	if c.pages&(c.pages-1) == 0 {
		c.saved = token
	}
	return c, nil
}

func (b *bucket) listPage(ctx context.Context, q origin.Query, at cursor) (origin.Page, error) {
	absolute := origin.Query{Prefix: b.prefix + q.Prefix, Shallow: q.Shallow}
	if q.After != "" {
		absolute.After = b.prefix + q.After
	}
	var listed []origin.Object
	var token string
	request := readRequest{kind: listRequest, key: absolute.Prefix, shallow: q.Shallow}
	err := b.authorizedRead(ctx, request, func() (err error) {
		listed, token, err = b.list(ctx, absolute, at.token, listPageSize)
		return err
	})
	switch {
	case errors.Is(err, origin.ErrChanged):
		return origin.Page{}, malformed("the response is not a listing")
	case err != nil:
		return origin.Page{}, err
	case len(listed) == 0 && token == "" && at.pages == 0 && b.prefix != "" && q.Prefix == "" && q.After == "":
		return origin.Page{}, fmt.Errorf("%w: there is no object with the prefix %q; check its spelling, or add one",
			origin.ErrEmpty, b.prefix)
	}
	page := origin.Page{Objects: listed[:0], Unsorted: b.IsUnsorted()}
	for _, obj := range listed {
		if obj.Key == "" || !strings.HasPrefix(obj.Key, absolute.Prefix) {
			return origin.Page{}, malformed("the listing has an entry without the requested prefix")
		}
		if err := checkObject(obj); err != nil {
			return origin.Page{}, err
		}
		obj.Key = obj.Key[len(b.prefix):]
		if obj.Key > q.After {
			page.Objects = append(page.Objects, obj)
		}
	}
	if token == "" {
		return page, nil
	}
	next, err := at.advance(token)
	page.Next = func(ctx context.Context) (origin.Page, error) { return b.listPage(ctx, q, next) }
	return page, err
}
