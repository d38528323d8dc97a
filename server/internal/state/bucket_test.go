package state

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
)

const (
	stateURL = "s3://state/main/"
	// onlyVersion is the version of every object, since a state never overwrites one.
	onlyVersion = "1"
)

// A cost is the work that a bucket has done.
type cost struct{ requests, markersSkipped int }

// A versionedBucket is a bucket in which a deleted key leaves a delete marker, which every
// listing that covers the key must skip.
type versionedBucket struct {
	// reversed makes it list in descending order, and take Query.After for a position in that order.
	reversed bool
	// ignoresConditions makes a create replace the object that it finds.
	ignoresConditions bool

	mu      sync.Mutex
	objects map[string][]byte
	markers []string // sorted
	cost    cost
}

func newVersionedBucket() *versionedBucket { return &versionedBucket{objects: map[string][]byte{}} }

func (b *versionedBucket) open(t *testing.T) *store {
	return newBucketClient(b).open(t)
}

// measure returns the cost of f.
func (b *versionedBucket) measure(f func()) cost {
	b.cost = cost{}
	f()
	return b.cost
}

func (b *versionedBucket) begin() (end func()) {
	b.mu.Lock()
	b.cost.requests++
	return b.mu.Unlock
}

func (b *versionedBucket) describe(key string) (origin.Object, error) {
	data, ok := b.objects[key]
	if !ok {
		return origin.Object{}, origin.ErrNotFound
	}
	return origin.Object{Key: key, Size: int64(len(data)), Version: onlyVersion}, nil
}

func (b *versionedBucket) stat(key string) (origin.Object, error) {
	defer b.begin()()
	return b.describe(key)
}

func (b *versionedBucket) read(r origin.Range) (origin.Object, io.ReadCloser, error) {
	defer b.begin()()
	obj, err := b.describe(r.Key)
	return obj, io.NopCloser(io.NewSectionReader(bytes.NewReader(b.objects[r.Key]), r.Offset, r.Length)), err
}

func (b *versionedBucket) create(key string, data []byte) error {
	defer b.begin()()
	if _, exists := b.objects[key]; exists && !b.ignoresConditions {
		return origin.ErrChanged
	}
	b.objects[key] = data
	return nil
}

func (b *versionedBucket) delete(key string) {
	defer b.begin()()
	delete(b.objects, key)
	i, _ := slices.BinarySearch(b.markers, key)
	b.markers = slices.Insert(b.markers, i, key)
}

func (b *versionedBucket) list(q origin.Query) (page origin.Page) {
	defer b.begin()()
	first, _ := slices.BinarySearch(b.markers, max(q.Prefix, q.After+"\x00"))
	end, _ := slices.BinarySearch(b.markers, q.Prefix+"\xff")
	b.cost.markersSkipped += max(0, end-first)
	for key := range b.objects {
		follows := q.After == "" || (key != q.After && (key > q.After) != b.reversed)
		if strings.HasPrefix(key, q.Prefix) && follows {
			obj, _ := b.describe(key)
			page.Objects = append(page.Objects, obj)
		}
	}
	slices.SortFunc(page.Objects, func(x, y origin.Object) int { return strings.Compare(x.Key, y.Key) })
	if b.reversed {
		slices.Reverse(page.Objects)
	}
	return page
}

// keys returns the sorted keys that have a prefix.
func (b *versionedBucket) keys(prefix string) (keys []string) {
	for _, obj := range b.list(origin.Query{Prefix: prefix}).Objects {
		keys = append(keys, obj.Key)
	}
	return keys
}

func (b *versionedBucket) deleteAll(prefix string) {
	for _, key := range b.keys(prefix) {
		b.delete(key)
	}
}

func (b *versionedBucket) contents() map[string][]byte {
	defer b.begin()()
	return maps.Clone(b.objects)
}

func (b *versionedBucket) overwrite(key string, data []byte) {
	defer b.begin()()
	b.objects[key] = data
}

func (b *versionedBucket) flipLastBit(key string) {
	data := bytes.Clone(b.contents()[key])
	data[len(data)-1] ^= 1
	b.overwrite(key, data)
}

type operation int

const (
	opRead operation = iota
	opList
	opCreate
	opDelete
)

// A request is on its way to a bucket.
type request struct {
	op      operation
	key     string // for a listing, the prefix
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
func only(op operation, prefix string, f fault) fault {
	return func(ctx context.Context, r request) error {
		if r.op != op || !strings.HasPrefix(r.key, prefix) {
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

func (c *bucketClient) send(ctx context.Context, op operation, key string, apply func(*versionedBucket) error) error {
	f := *c.fault.Load()
	return f(ctx, request{op: op, key: key, deliver: func() error { return apply(c.bucket.Load()) }})
}

func (*bucketClient) Close() error { return nil }

func (*bucketClient) Prepare(context.Context) error { return nil }

func (c *bucketClient) Stat(ctx context.Context, key string) (obj origin.Object, err error) {
	err = c.send(ctx, opRead, key, func(b *versionedBucket) (err error) {
		obj, err = b.stat(key)
		return err
	})
	return obj, err
}

func (c *bucketClient) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	obj, err := c.Stat(ctx, key)
	return obj, "", err
}

func (c *bucketClient) Read(ctx context.Context, r origin.Range) (obj origin.Object, body io.ReadCloser, err error) {
	err = c.send(ctx, opRead, r.Key, func(b *versionedBucket) (err error) {
		obj, body, err = b.read(r)
		return err
	})
	return obj, body, err
}

func (c *bucketClient) List(ctx context.Context, q origin.Query) (page origin.Page, err error) {
	err = c.send(ctx, opList, q.Prefix, func(b *versionedBucket) error {
		page = b.list(q)
		return nil
	})
	return page, err
}

func (c *bucketClient) Put(ctx context.Context, w origin.Write, payload *origin.Payload) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	return onlyVersion, c.send(ctx, opCreate, w.Key, func(b *versionedBucket) error { return b.create(w.Key, data) })
}

func (c *bucketClient) Delete(ctx context.Context, w origin.Write) error {
	return c.send(ctx, opDelete, w.Key, func(b *versionedBucket) error {
		b.delete(w.Key)
		return nil
	})
}
