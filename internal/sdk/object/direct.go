package object

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

// A direct namespace is a writable URL without a cluster. Hosts then share only the origin, so the
// client sends its changes, lookups and listings there itself. It reads the bytes of the version that
// a lookup has found through the local cache, which it does not need for anything else.

const (
	// maxDirectRequests limits the keys of a batch that are looked up or changed at a time.
	maxDirectRequests = 64
	// maxOwnWrites is the number of its latest writes that a client remembers.
	maxOwnWrites = 100_000
)

// directFinder finds the objects of a direct namespace.
type directFinder struct {
	info   *session.Namespace
	origin *direct.Direct
	own    *lru.Cache[string, ownWrite] // by key
	writes atomic.Uint64
	closed atomic.Bool

	revalidator *revalidator
}

// An ownWrite holds properties of a version that this client has written, which the origin does not
// store. The client reports them in place of the origin's, so that a file keeps its ETag when it is
// renamed, for example. If a field is zero, the origin's value applies.
type ownWrite struct {
	version uint64
	etag    string // for a copy, the ETag of its source
	modTime int64  // Unix milliseconds
	digest  [16]byte
	// suffix is set instead of digest after an append in which the bucket copied the old bytes. The
	// client has then seen only the end of the value, and cannot compute a digest of all of it.
	suffix *suffixDigest
}

// A suffixDigest is the layout.Digest of a value from an offset to its end. It is immutable.
type suffixDigest struct {
	offset int64
	digest [16]byte
}

// ErrNoCache means that the local cache cannot start, so a direct namespace must read without it.
var ErrNoCache = errors.New("the local cache cannot start")

// A DirectNamespace is a direct namespace, with the methods that other kinds do not have.
type DirectNamespace struct{ *Namespace }

// NewDirect returns a direct namespace. cache returns the same URL's namespace in the local cache.
func NewDirect(
	o *direct.Direct, cache func(context.Context) (*Namespace, error), readAhead *chunk.Budget,
) DirectNamespace {
	own, _ := lru.New[string, ownWrite](maxOwnWrites) // the size is valid
	f := &directFinder{info: session.DirectNamespace(o.URL(), o.MaxNameSize()), origin: o, own: own}
	f.revalidator = newRevalidator(o.URL())
	chunks := &cacheReader{origin: o, connect: cache, revalidator: f.revalidator}
	ns := &Namespace{layers: Layers{ReadAhead: readAhead}, finder: f, direct: f, chunks: chunks}
	ns.destination = directDestination{f, ns}
	return DirectNamespace{ns}
}

// Writes returns the number of changes that a direct namespace has made.
func (ns DirectNamespace) Writes() uint64 { return ns.direct.writes.Load() }

// Close makes the lookups of a direct namespace fail, which ends its waits. A bucket's driver would
// go on answering after it is closed.
func (ns DirectNamespace) Close() { ns.direct.closed.Store(true) }

// beginChange returns the context for all steps of a write. In a direct namespace, those steps fail if the client
// loses its locks from now on.
func (ns *Namespace) beginChange(ctx context.Context) context.Context {
	if ns.direct == nil {
		return ctx
	}
	return ns.direct.origin.BeginChange(ctx)
}

func versionOf(obj origin.Object) uint64 {
	if obj.Version == "" {
		return 0
	}
	return layout.ObjectVersion(obj.Version, obj.Size)
}

// annotate returns the version, ETag and time that the client reports for an object. They come from
// the client's own write if that created this version, and otherwise from the origin.
func (f *directFinder) annotate(obj origin.Object) ownWrite {
	version := layout.ObjectVersion(obj.Version, obj.Size)
	w, _ := f.own.Peek(obj.Key)
	if w.version != version {
		w = ownWrite{version: version}
	}
	w.etag = cmp.Or(w.etag, layout.OriginETag(obj.Version, obj.Size))
	w.modTime = cmp.Or(w.modTime, unixMillis(obj.ModTime))
	return w
}

func (f *directFinder) describe(ctx context.Context, key []byte, _ read.Options) (read.Record, error) {
	if f.closed.Load() {
		return read.Record{}, kvd.ErrClosed
	}
	if err := f.info.CheckKey(key); err != nil {
		return read.Record{}, err
	}
	obj, err := f.origin.Stat(ctx, string(key))
	if err != nil {
		return read.Record{}, fromOrigin(err)
	}
	f.revalidator.forget(key)
	known := f.annotate(obj)
	attributes, _ := layout.DecodeAttributes([]byte(obj.Attributes)) // drivers return only valid ones
	attributes.ETag = known.etag
	m := layout.CacheScope{}.Manifest(key, obj.Version, obj.Size) // cacheReader supplies the scope
	m.Digest = known.digest
	return read.Record{
		Manifest:   &m,
		Version:    known.version,
		ModTime:    known.modTime,
		Attributes: string(attributes.Encode()),
	}, nil
}

func (f *directFinder) lookup(ctx context.Context, key, _ []byte, opts read.Options) (read.Record, error) {
	return f.describe(ctx, key, opts)
}

func (f *directFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	var lookups errgroup.Group
	lookups.SetLimit(maxDirectRequests)
	for i, key := range keys {
		lookups.Go(func() error {
			record, err := f.describe(ctx, key, opts)
			results[i] = read.Result{Record: record, Err: err}
			return nil
		})
	}
	_ = lookups.Wait() // errors are reported per key
	for i := range results {
		pack.Store(&results[i])
	}
}

// invalidate has nothing to do, because every lookup asks the origin.
func (*directFinder) invalidate(context.Context, *Object) {}

func (f *directFinder) lost(o *Object) error { return notServed(o, f.info.Origin) }

func (f *directFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	prefix := string(q.Prefix)
	delimiter := string(q.Delimiter)
	last := string(q.StartAfter)
	var page []Item
	query := origin.Query{Prefix: prefix, After: last, Shallow: delimiter == "/"}
	for obj, err := range f.origin.ListPage(ctx, query, q.Scan) {
		if err != nil {
			return fromOrigin(err)
		}
		switch common, isPrefix := index.CommonPrefix(obj.Key, prefix, delimiter); {
		case obj.Err != nil:
			q.skip(1, obj.ExplainSkipped())
		case !isPrefix:
			page = append(page, f.item(obj))
		case common > last:
			page = append(page, Item{Key: []byte(common), IsPrefix: true})
			last = common
		}
		if len(page) < q.pageSize() {
			continue
		}
		if !yield(page) {
			return nil
		}
		page = nil
	}
	yield(page)
	return nil
}

func (f *directFinder) item(obj origin.Object) Item {
	known := f.annotate(obj)
	return Item{
		Key:        []byte(obj.Key),
		Version:    known.version,
		Size:       obj.Size,
		ModTime:    known.modTime,
		ETag:       known.etag,
		originTime: unixMillis(obj.ModTime),
	}
}

// writeIDs implements writeIDFinder.
func (f *directFinder) writeIDs(ctx context.Context, keys [][]byte) ([]keyWriteIDs, error) {
	ids := make([]keyWriteIDs, len(keys))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelWriteIDs)
	for i, key := range keys {
		g.Go(func() (err error) {
			ids[i].stored, err = f.origin.WriteID(ctx, string(key))
			if errors.Is(err, origin.ErrNotFound) {
				return nil
			}
			return fromOrigin(err)
		})
	}
	return ids, g.Wait()
}

// retain loads an object of at most one chunk into the local cache when it is opened, so that its
// Reader keeps working after the origin has replaced the version. Reader.HasPrefix needs the old
// bytes to tell whether another host has only appended to a log. retain skips the client's own
// writes, for which HasPrefix compares digests.
//
// It returns o, or the newer version that it has loaded if o was already replaced.
func (ns *Namespace) retain(ctx context.Context, o *Object) (*Object, error) {
	for o.Size() > 0 && o.Size() <= layout.ChunkSize && o.Manifest.Digest == [16]byte{} {
		ranges := []chunk.Range{{Key: o.Key, Manifest: o.Manifest, Dst: make([]byte, 1)}}
		result := ns.chunks.Read(ctx, ranges)[0]
		if !errors.Is(result.Err, kvd.ErrChanged) {
			// Other errors do not fail the open, because the caller may never read the object. If
			// it does, the read reports them.
			break
		}
		var err error
		if o, err = ns.newerVersion(ctx, o, nil); err != nil {
			return nil, err
		}
	}
	return o, nil
}

// A cacheReader reads the objects of a direct namespace through the local cache.
type cacheReader struct {
	origin  *direct.Direct
	connect func(context.Context) (*Namespace, error)
	cache   atomic.Pointer[Namespace] // nil before the first read

	revalidator *revalidator
}

func (r *cacheReader) Parallelism() int {
	if cache := r.cache.Load(); cache != nil {
		return cache.chunks.Parallelism()
	}
	return 1
}

// Buffers returns no pool, because the local cache is read through shared memory.
func (*cacheReader) Buffers() *bufpool.Pool { return nil }

// Read reads ranges through the local cache. It falls back on reading the origin directly if the
// cache cannot start, or reports an error of the origin. Such an error can be spurious: after the
// last object under a URL has been deleted, the cache cannot tell the URL from one that is
// misspelled or not mounted.
func (r *cacheReader) Read(ctx context.Context, ranges []chunk.Range) []chunk.Result {
	results := r.readCached(ctx, ranges)
	var reads errgroup.Group
	reads.SetLimit(maxDirectRequests)
	for i := range ranges {
		rg := &ranges[i]
		if err := results[i].Err; !errors.Is(err, kvd.ErrOrigin) && !errors.Is(err, ErrNoCache) {
			continue
		}
		reads.Go(func() error {
			contents := r.origin.Open(originObject(rg.Key, rg.Manifest))
			results[i] = chunk.Result{Err: fromOrigin(contents.ReadAt(ctx, rg.Dst, rg.Offset))}
			return nil
		})
	}
	_ = reads.Wait() // errors are reported per range
	return results
}

func (r *cacheReader) readCached(ctx context.Context, ranges []chunk.Range) []chunk.Result {
	cache, err := r.connect(ctx)
	if err != nil {
		return slices.Repeat([]chunk.Result{{Err: err}}, len(ranges))
	}
	r.cache.Store(cache)
	chunks := cache.layers.Chunks.OnOutage(owner.FailFast)
	if err := r.revalidator.revalidate(ctx, chunks, cache.Info().Prefix, ranges); err != nil {
		return slices.Repeat([]chunk.Result{{Err: err}}, len(ranges))
	}
	scoped := slices.Clone(ranges)
	for i := range scoped {
		rg := &scoped[i]
		rg.Key = append([]byte(cache.Info().Prefix), rg.Key...)
		rg.Manifest = new(cache.layers.Chunks.Scope().Manifest(rg.Key, rg.Manifest.OriginVersion, rg.Manifest.Size))
	}
	return chunks.Read(ctx, scoped)
}

// originClasses pairs the errors of package origin with those of the SDK.
var originClasses = []struct{ cause, class error }{
	{origin.ErrUncertain, kvd.ErrOutcomeUnknown},
	{origin.ErrChanged, kvd.ErrChanged},
	{origin.ErrInvalidKey, kvd.ErrInvalid},
	{direct.ErrSent, kvd.ErrInvalid},
	{direct.ErrTooLarge, kvd.ErrValueTooLarge},
	{origin.ErrArchived, kvd.ErrOriginArchived},
	{origin.ErrDenied, kvd.ErrOriginDenied},
	{origin.ErrCredentials, kvd.ErrOriginCredentials},
	{origin.ErrFull, kvd.ErrOriginFull},
	{origin.ErrMisconfigured, kvd.ErrOrigin},
	{origin.ErrNotAtomic, kvd.ErrOrigin},
	{origin.ErrNoUpload, kvd.ErrOriginUnavailable},
	{origin.ErrUnavailable, kvd.ErrOriginUnavailable},
	{context.DeadlineExceeded, kvd.ErrOriginUnavailable},
}

// fromOrigin converts an error of package origin, which may be nil.
func fromOrigin(err error) error {
	if errors.Is(err, origin.ErrNotFound) {
		return kvd.ErrNotFound
	}
	classes := []error{err}
	for _, c := range originClasses {
		if errors.Is(err, c.cause) {
			classes = append(classes, c.class)
		}
	}
	if len(classes) == 1 {
		return err
	}
	classified := &conn.Error{Class: errors.Join(classes...), Message: err.Error()}
	if uncertain, ok := errors.AsType[*direct.UncertainError](err); ok {
		return conn.WithContextError(classified, uncertain.Cause)
	}
	return classified
}
