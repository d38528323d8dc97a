package object

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/base/invalidation"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// An Object is one version of a key's value.
type Object struct {
	Key []byte
	read.Record
}

// Size returns the size of the value in bytes.
func (o *Object) Size() int64 {
	if o.Manifest != nil {
		return o.Manifest.Size
	}
	if o.Omitted != nil {
		return o.Omitted.Size
	}
	return int64(len(o.Data))
}

// InOrigin reports whether the value's bytes are read from an origin.
func (o *Object) InOrigin() bool { return o.Manifest != nil && o.Manifest.Cached() }

// LacksAttributes reports whether only the origin knows the value's attributes. That is not so for
// a stub, which keeps the attributes of the written value. Those always include an ETag, so empty
// attributes identify an object that was not written through the cluster.
func (o *Object) LacksAttributes() bool { return o.InOrigin() && o.Attributes == "" }

// SameBytes reports whether two objects have the same version, and have their bytes in the same place. That
// place changes if a value is evicted, or once an origin has copied it.
func (o *Object) SameBytes(other *Object) bool {
	if o.Manifest == nil || other.Manifest == nil {
		return o.Version == other.Version && o.Manifest == other.Manifest
	}
	return o.Version == other.Version && o.Manifest.ID == other.Manifest.ID
}

// A finder finds the records of one kind of namespace. Its lookups are like read.Reader.Get and
// read.Reader.GetMany.
type finder interface {
	list(ctx context.Context, q Query, yield func([]Item) bool) error
	// describe is like lookup, for a caller that might never read the value.
	describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error)
	lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error)
	lookupMany(ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options)
	// invalidate reports that the chunks of a version are gone, so that lookups stop returning it.
	invalidate(ctx context.Context, o *Object)
	// lost returns the error for a version whose chunks are gone although it is still current.
	lost(o *Object) error
}

// Layers holds the parts of a client that a Namespace is built on.
type Layers struct {
	Cluster   *session.Cluster
	Records   *read.Reader
	Chunks    *chunk.Reader
	ReadAhead *chunk.Budget // shared by all Readers
	Writes    *write.Sender
	Owners    *chunk.Owners
	Blobs     *blob.Client
	Locks     *lock.Table
	MaxAge    time.Duration // see freshness.go

	Reservations    *lock.Reservations
	Invalidations   *invalidation.Table // may be nil
	IndexCacheBytes int                 // see core.Params
}

// A Namespace looks up, reads and writes objects. It is safe for concurrent use.
type Namespace struct {
	layers    Layers
	finder    finder
	revisions *revision.Store    // nil in a replicated or direct namespace
	fixed     *revision.Snapshot // nil unless the Namespace reads one revision
	direct    *directFinder      // nil in other namespaces; if it is set, layers has only ReadAhead
	chunks    chunk.RangeReader

	destination destination
}

// NewNamespace returns the Namespace that the cluster was dialed for.
func NewNamespace(l Layers) *Namespace {
	ns := &Namespace{layers: l, chunks: l.Chunks}
	ns.destination = clusterDestination{ns}
	info := l.Cluster.Namespace()
	if info.Evicts {
		ns.destination = evictableDestination{clusterDestination{ns}}
	}
	if info.Origin == "" {
		ns.finder = &replicatedFinder{cluster: l.Cluster, records: l.Records}
		return ns
	}
	ns.revisions = revision.NewStore(l.Cluster, l.Records, l.IndexCacheBytes)
	ns.finder = &liveFinder{
		cluster:   l.Cluster,
		records:   l.Records,
		revisions: ns.revisions,
		origin:    newLiveOrigin(l),
		immutable: newImmutableOrigin(l, ns.revisions),
		ages:      maxAges{ttl: l.MaxAge},
		s3ETags:   gencache.New[writtenValue, string](maxRememberedKeys, nil),
	}
	return ns
}

// Info returns the parameters of the namespace.
func (ns *Namespace) Info() *session.Namespace {
	if ns.direct != nil {
		return ns.direct.info
	}
	return ns.layers.Cluster.Namespace()
}

// DefaultConsistency returns the consistency of reads that do not specify one. For a cache
// namespace it is normally read.Newest, so that the origin's objects stay readable without a
// quorum. Records are still read linearizably at that level (see forRecords).
func (ns *Namespace) DefaultConsistency() read.Consistency {
	// A client that opens a writable namespace by its name, instead of by a URL, uses it as a
	// key-value store, and gets the same default as in a replicated namespace.
	if ns.revisions != nil && (!ns.WritesBack() || objecturl.Is(ns.layers.Cluster.Config().Namespace)) {
		return read.Newest
	}
	return read.Linearizable
}

// Lookup returns the key's current object without reading any chunks, or kvd.ErrNotFound. The
// result shares the memory of key, which the caller must not modify.
func (ns *Namespace) Lookup(ctx context.Context, key []byte, opts read.Options) (Object, error) {
	record, err := ns.finder.describe(ctx, key, opts)
	if err != nil {
		return Object{}, err
	}
	return Object{Key: key, Record: record}, nil
}

// Get returns the key's record with the whole value in Data, which is dst[:cap(dst)] if the value
// fits. It starts over if the value is replaced and its chunks are removed during the read.
func (ns *Namespace) Get(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	record, err := ns.finder.lookup(ctx, key, dst, opts)
	if err == nil && record.Manifest != nil {
		record, err = ns.getChunked(ctx, &Object{Key: key, Record: record}, dst)
	}
	if chaos.Enabled && chaos.Broken(chaos.EvictedResurfaces) {
		return ns.resurface(key, record, err)
	}
	return record, err
}

func (ns *Namespace) getChunked(ctx context.Context, o *Object, dst []byte) (read.Record, error) {
	for o.Manifest != nil {
		var err error
		dst, err = resize(dst, o.Size())
		if err != nil {
			return read.Record{}, err
		}
		ranges := []chunk.Range{{Key: o.Key, Manifest: o.Manifest, Dst: dst}}
		result := ns.chunks.Read(ctx, ranges)[0]
		if result.Err == nil {
			o.Data = dst
			return o.Record, nil
		}
		o, err = ns.readInstead(ctx, o, dst, result.Err)
		if err != nil {
			return read.Record{}, err
		}
	}
	return o.Record, nil
}

// readInstead returns the object with which to start over after a read of o's chunks has failed with
// cause, or the error to report if there is none.
func (ns *Namespace) readInstead(ctx context.Context, o *Object, dst []byte, cause error) (*Object, error) {
	switch {
	case errors.Is(cause, kvd.ErrValueLost):
		// If the origin has the value, the cluster may have replaced its record by a stub, which is
		// readable.
		current, err := ns.newerVersion(ctx, o, dst)
		if errors.Is(err, kvd.ErrCorrupt) {
			return nil, fmt.Errorf("get %q: %w", o.Key, cause)
		}
		return current, err
	case !errors.Is(cause, kvd.ErrChanged):
		return nil, cause
	case ns.fixed != nil: // a revision has no other version
		return nil, cause
	}
	return ns.newerVersion(ctx, o, dst)
}

// newerVersion returns the version that replaced one whose chunks are gone. It makes no stale read,
// because a replica could keep returning the old manifest.
func (ns *Namespace) newerVersion(ctx context.Context, old *Object, dst []byte) (*Object, error) {
	if old.Manifest != nil {
		ns.finder.invalidate(ctx, old)
	}
	record, err := ns.finder.lookup(ctx, old.Key, dst, read.Options{Consistency: ns.DefaultConsistency()})
	if err != nil {
		return nil, err
	}
	current := &Object{Key: old.Key, Record: record}
	switch {
	case !current.SameBytes(old):
		return current, nil
	case old.Manifest == nil:
		return nil, missingChunk(old)
	}
	return nil, ns.finder.lost(old)
}

// checkReplaced returns nil if an object whose bytes are gone has been replaced or deleted, so that the
// caller can start over.
func (ns *Namespace) checkReplaced(ctx context.Context, old *Object) error {
	_, err := ns.newerVersion(ctx, old, nil)
	if errors.Is(err, kvd.ErrNotFound) {
		return nil
	}
	return err
}

// resize returns a slice of the given size. It reuses dst if that is large enough.
func resize(dst []byte, size int64) ([]byte, error) {
	if dst != nil && size <= int64(cap(dst)) {
		return dst[:size], nil
	}
	return read.Allocate(size)
}
