package readthrough

import (
	"context"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// # The metadata cache
//
// A live client, which reads no revision, needs metadata from the origin: which version a key has,
// and which keys exist. A thousand ranks make the same lookups and listings, so each of these
// queries goes to one node, its owner, which caches the result.
//
//  1. The client says how old the metadata may be. Age counts from when the request to the origin
//     was sent, because the origin may have answered at any time since. Ages are durations, so no
//     clocks are compared, and a delay on the way to the node only makes the limit stricter.
//  2. The node returns its cached metadata if the metadata is recent enough.
//  3. Otherwise the caller waits for the request in flight, or sends one, and repeats step 2. All
//     callers that arrive during a request that is too old for them thus share the next one.
//  4. The response has the age of the metadata, so that the client knows how long to cache it.
//
// Suppose that the origin's response to a lookup is delayed. Meanwhile a user replaces the object
// and starts a job. The job accepts nothing that was requested before it opened its client, so it
// does not use that response, although the response arrives after the job's own query.
//
// An origin with snapshots, such as a repository with commits, is asked in that way only for its
// current snapshot. The metadata of a snapshot never expires.
//
// The node has no rule of its own about freshness, and nothing invalidates its cache. Each caller
// states its own limit, so one client's queries cannot make another client's results too old.

// maxMetadataItems limits the keys that a node's cached metadata describes. Each takes about 300
// bytes.
const maxMetadataItems = 100_000

// A moment is a time on this node. Its number orders the events within one tick of the clock.
type moment struct {
	time   time.Time
	number uint64
}

// A freshness selects the metadata that a caller accepts.
type freshness struct {
	arrived moment
	maxAge  time.Duration // at the time of arrival
}

// anyAge accepts metadata of any age.
var anyAge = freshness{}

func (f freshness) accepts(m metadata) bool {
	return m.sent.number > f.arrived.number || f.ageOf(m) < f.maxAge
}

// ageOf returns the age that m had when the caller arrived.
func (f freshness) ageOf(m metadata) time.Duration { return max(f.arrived.time.Sub(m.sent.time), 0) }

// metadata is the result of one query to the origin. It is immutable. Of the last four fields,
// only the one that belongs to the kind of query is set.
type metadata struct {
	sent moment

	snapshot    string
	description layout.Description
	listing     *kvdv1.BrowseResponse
	sorted      *origin.Listing
}

// An askFunc sends a query to the origin.
type askFunc func(context.Context) (metadata, error)

// A metadataCache holds the metadata of all origins. It is safe for concurrent use.
type metadataCache struct {
	events  atomic.Uint64
	flights flights
	latest  *gencache.Cache[layout.CacheKey, metadata]
}

func newMetadataCache() *metadataCache {
	cost := func(m metadata) int {
		if m.sorted != nil {
			return 1 + m.sorted.Weight()
		}
		return 1 + len(m.listing.GetItems())
	}
	return &metadataCache{latest: gencache.New[layout.CacheKey](maxMetadataItems, cost)}
}

func (c *metadataCache) now() moment { return moment{time.Now(), c.events.Add(1)} }

// get returns a result of the query that want accepts. It calls ask unless the cache or a request
// in flight supplies one.
func (c *metadataCache) get(ctx context.Context, query layout.CacheKey, want freshness, ask askFunc) (metadata, error) {
	for {
		if m, ok := c.recall(query, want); ok {
			return m, nil
		}
		f, started := c.flights.join(ctx, query)
		if started {
			return c.send(ctx, f, query, want, ask)
		}
		_, err := c.flights.wait(ctx, query, f)
		f.leave()
		if err != nil {
			return metadata{}, err
		}
	}
}

func (c *metadataCache) recall(query layout.CacheKey, want freshness) (metadata, bool) {
	m, ok := c.latest.Get(query)
	return m, ok && want.accepts(m)
}

// send performs the flight f.
func (c *metadataCache) send(
	ctx context.Context, f *flight, query layout.CacheKey, want freshness, ask askFunc,
) (metadata, error) {
	defer f.leave()
	defer c.flights.end(query, f)
	if m, ok := c.recall(query, want); ok { // another flight has just ended
		return m, nil
	}
	sent := c.now()
	m, err := ask(ctx)
	if err != nil {
		f.publish(ctx, blocks{}, err)
		return metadata{}, err
	}
	m.sent = sent
	c.latest.PutUnless(query, m, func(old metadata) bool { return old.sent.number > sent.number })
	return m, nil
}

// An originView sends the queries of one caller to a namespace's origin.
type originView struct {
	metadata *metadataCache
	scope    layout.CacheScope
	want     freshness
	current  metadata // names the origin's snapshot, if it has any
}

// view returns a view of the origin that is as fresh as want demands.
func (st *store) view(ctx context.Context, want freshness) (v originView, err error) {
	v = originView{metadata: st.metadata, scope: st.scope, want: want}
	if !st.origin.HasSnapshots(ctx) {
		return v, nil
	}
	v.current, err = v.get(ctx, "snapshot", func(ctx context.Context) (metadata, error) {
		snapshot, err := st.origin.currentSnapshot(ctx)
		return metadata{snapshot: snapshot}, err
	})
	return v, err
}

func (v originView) keyOf(query string) layout.CacheKey {
	return layout.MakeCacheKey(v.scope.QueryID(query, v.current.snapshot), 0)
}

// get is like metadataCache.get. query must determine what ask sends.
func (v originView) get(ctx context.Context, query string, ask askFunc) (metadata, error) {
	if v.current.snapshot == "" {
		return v.metadata.get(ctx, v.keyOf(query), v.want, ask)
	}
	ctx = origin.WithSnapshot(ctx)
	origin.SetSnapshot(ctx, v.current.snapshot)
	m, err := v.metadata.get(ctx, v.keyOf(query), anyAge, ask)
	m.sent = v.current.sent
	return m, err
}

// last returns the cached result of a query, whatever its age, or the zero value.
func (v originView) last(query string) metadata {
	m, _ := v.metadata.recall(v.keyOf(query), anyAge)
	return m
}
