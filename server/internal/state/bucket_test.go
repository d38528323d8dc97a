package state

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const stateURL = "s3://state/main/"

// A versionedBucket is a bucket in which a deleted key leaves a delete marker, which every
// listing that covers the key must skip.
type versionedBucket struct {
	s3test.Memory
	// reversed makes it list in descending order, and take Query.After for a position in that order.
	reversed bool
	// ignoresConditions makes a create replace the object that it finds.
	ignoresConditions bool
}

func newVersionedBucket() *versionedBucket {
	b := &versionedBucket{}
	b.KeepVersions()
	return b
}

func (b *versionedBucket) open(t *testing.T) *store {
	return newBucketClient(b).open(t)
}

// measure returns the cost of f.
func (b *versionedBucket) measure(f func()) s3test.Usage {
	before := b.Usage("")
	f()
	after := b.Usage("")
	return s3test.Usage{
		Requests:      after.Requests - before.Requests,
		DeleteMarkers: after.DeleteMarkers - before.DeleteMarkers,
	}
}

func (b *versionedBucket) deleteMarkers(t *testing.T) int {
	listAll := func() {
		_, err := b.Driver("", nil).List(t.Context(), origin.Query{})
		require.NoError(t, err)
	}
	return b.measure(listAll).DeleteMarkers
}

func (b *versionedBucket) deleteAll(prefix string) {
	for _, key := range b.Keys(prefix) {
		b.Delete(key)
	}
}

func (b *versionedBucket) contents() map[string][]byte {
	contents := map[string][]byte{}
	for obj := range b.List("") {
		contents[obj.Key] = obj.Bytes()
	}
	return contents
}

func (b *versionedBucket) flipLastBit(key string) {
	data := b.Contents(key)
	data[len(data)-1] ^= 1
	b.Put(key, data)
}

// A request is on its way to a bucket.
type request struct {
	s3test.Request
	deliver func() error
}

// A fault decides whether and when a request is delivered, and what its sender sees.
type fault func(context.Context, request) error

func healthy(_ context.Context, r request) error { return r.deliver() }

func unavailable(context.Context, request) error { return origin.ErrUnavailable }

func denied(context.Context, request) error { return origin.ErrDenied }

func noSuchBucket(context.Context, request) error { return origin.ErrMisconfigured }

func hung(ctx context.Context, _ request) error {
	<-ctx.Done()
	return ctx.Err()
}

func responseLost(_ context.Context, r request) error {
	_ = r.deliver()
	return origin.ErrUnavailable
}

func responseDelayed(delay time.Duration) fault {
	return func(ctx context.Context, r request) error {
		err := r.deliver()
		syncutil.Sleep(ctx, delay)
		return cmp.Or(ctx.Err(), err)
	}
}

// precededBy calls f just before a request arrives.
func precededBy(f func()) fault {
	return func(_ context.Context, r request) error {
		f()
		return r.deliver()
	}
}

// only limits a fault to one operation on the keys with a prefix.
func only(op s3test.Op, prefix string, f fault) fault {
	return func(ctx context.Context, r request) error {
		if r.Op != op || !strings.HasPrefix(r.Key, prefix) {
			return r.deliver()
		}
		return f(ctx, r)
	}
}

// firstThen applies one fault to the first request, and another to the rest.
func firstThen(first, rest fault) fault {
	var used atomic.Bool
	return func(ctx context.Context, r request) error {
		if used.Swap(true) {
			return rest(ctx, r)
		}
		return first(ctx, r)
	}
}

func once(f fault) fault { return firstThen(f, healthy) }

// A bucketClient is the origin.Driver through which one node reaches a bucket.
type bucketClient struct {
	origin.ReadOnly // a state needs no multipart uploads
	bucket          atomic.Pointer[versionedBucket]
	fault           atomic.Pointer[fault]
}

func newBucketClient(b *versionedBucket) *bucketClient {
	c := &bucketClient{}
	c.bucket.Store(b)
	c.inject(healthy)
	return c
}

func (c *bucketClient) inject(f fault) { c.fault.Store(&f) }

// storesAt returns the stores of a node for which url leads to the client's bucket.
func (c *bucketClient) storesAt(url string) []origin.Store {
	return []origin.Store{{URL: url, Open: func(string) (origin.Driver, error) { return c, nil }}}
}

func (c *bucketClient) open(t *testing.T) *store {
	s, err := openStore(c.storesAt(stateURL), stateURL)
	require.NoError(t, err)
	t.Cleanup(s.close)
	return s
}

func (c *bucketClient) driver() origin.Driver {
	return c.bucket.Load().Driver("", func(ctx context.Context, r s3test.Request, serve func() error) error {
		f := *c.fault.Load()
		return f(ctx, request{r, serve})
	})
}

func (*bucketClient) Close() error { return nil }

func (*bucketClient) Prepare(context.Context) error { return nil }

func (c *bucketClient) Stat(ctx context.Context, key string) (origin.Object, error) {
	return c.driver().Stat(ctx, key)
}

func (c *bucketClient) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	return c.driver().Inspect(ctx, key)
}

func (c *bucketClient) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	return c.driver().Read(ctx, r)
}

func (c *bucketClient) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	if !c.bucket.Load().reversed {
		return c.driver().List(ctx, q)
	}
	page, err := c.driver().List(ctx, origin.Query{Prefix: q.Prefix})
	precedes := func(obj origin.Object) bool { return q.After != "" && obj.Key >= q.After }
	page.Objects = slices.DeleteFunc(page.Objects, precedes)
	slices.Reverse(page.Objects)
	return page, err
}

func (c *bucketClient) Put(ctx context.Context, w origin.Write, payload *origin.Payload) (string, error) {
	w.Unconditional = c.bucket.Load().ignoresConditions
	return c.driver().Put(ctx, w, payload)
}

func (c *bucketClient) Delete(ctx context.Context, w origin.Write) error {
	return c.driver().Delete(ctx, w)
}
