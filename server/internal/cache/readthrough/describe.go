package readthrough

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// Describing unlisted keys
//
// To read an object, a client needs its description: its size, version and modification time. The
// description normally comes from the index of a revision (see package catalog). A key that no
// listing covers is called unlisted. Only the origin can describe it, but asking the origin for
// every read would be slow, and readers would see different versions of an object that is being
// replaced. So one node asks once, and caches the answer like a small chunk.
//
//  1. The client sends Describe to the owner of the object's first chunk. Ownership depends on the
//     key but not on the version, so the client can find that node before it knows the version.
//  2. The request includes the count of invalidations that the client has seen in the namespace's
//     catalog. If that exceeds the node's own count, the node reads the count from the catalog
//     (syncInvalidations).
//  3. Concurrent requests for a key under the same count share one lookup (describe).
//  4. The node returns its cached description if that is stamped with the current count. It also
//     remembers for five seconds that a key does not exist (describeExclusively).
//  5. Otherwise the node makes one request to the origin (lookUp). If the client is about to read
//     an object that was not described before, the request is a ranged read, which returns the
//     first chunk along with the description. That chunk waits in prefetchedChunks for the client's
//     fetch, so a small object costs a single request to the origin.
//  6. The node stamps the description with the count from before step 5, and stores it in both
//     tiers.
//
// A description does not expire. The node asks the origin again in three cases:
//
//   - The catalog's count of invalidations has grown, which outdates all of a namespace's
//     descriptions at once without a message to any node. Refreshes and evictions increment the
//     count where necessary; see the callers of catalog.Catalog.Invalidate.
//   - A client reports that the described version is gone from the origin, and the node confirms
//     that the cluster does not have all of its chunks either (isUnreadable).
//   - The node is configured to follow its origins, or another namespace writes to the key's
//     directory, and the client asks it to revalidate.
//
// Suppose that the count is 7 when a lookup begins, and that the origin's answer is delayed.
// Meanwhile a user overwrites the object and runs a refresh, which raises the count to 8. The
// delayed answer describes the old version, but it is stamped 7. A client that has seen the refresh
// sends 8, so it neither joins that lookup nor accepts its result, and gets the new version. This
// is invariant 4 of the package.
//
// Two further rules limit what a client with only read permission can do to others. The node never
// adopts a client's count, because a huge one would make all later invalidations ineffective. And a
// client's report alone does not replace a description, because that would change the version that
// all other clients read.
//
// The rejected alternative is to replicate a record per object through Raft. All clients would then
// agree on a version, whereas now two clients that choose different owners can disagree. But the
// first read of each key would cost a stat, a commit and a read, and would need a quorum. Programs
// that need agreement list their prefix and read a revision.

const (
	// absenceTTL is how long a node remembers that the origin lacks a key.
	absenceTTL = 5 * time.Second
	// maxAbsent limits the number of absent keys that a node remembers for a namespace.
	maxAbsent = 1 << 14
)

// Describe implements kvdv1.CacheServer.
func (s *Service) Describe(req *kvdv1.DescribeRequest, stream kvdv1.Cache_DescribeServer) error {
	ctx := stream.Context()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(req.GetKeys()), proto.Size(req))
	if err != nil {
		return err
	}
	// Release the capacity that admission control reserved for this request before looking up the
	// keys. The lookups may wait for the origin, so an origin that hangs could otherwise tie up all
	// of the node's capacity and block unrelated requests.
	release()
	resp := &kvdv1.DescribeResponse{Done: true, Results: make([]*kvdv1.DescribeResponse_Result, len(req.GetKeys()))}
	positions := make([]int, len(req.GetKeys()))
	for i := range positions {
		positions[i] = i
	}
	WithHeartbeats(stream, nil, func() {
		if err = s.syncInvalidations(ctx, st, req.GetInvalidations()); err != nil {
			return
		}
		parallel(positions, maxOriginRequests, func(i int) {
			key := req.GetKeys()[i]
			if key.GetAttributes() != nil {
				resp.Results[i] = st.attributes(ctx, key.GetKey(), key.GetAttributes())
				return
			}
			opts := describeOptions{read: req.GetRead()}
			opts.revalidate = req.GetRevalidate() && s.mayRevalidate(ctx, st.namespace, key.GetKey())
			d, err := s.describe(ctx, st, key, opts)
			result := &kvdv1.DescribeResponse_Result{
				Found:          err == nil,
				Size:           d.Size,
				Version:        []byte(d.Version),
				ModifiedUnixMs: d.ModTime,
			}
			if err != nil && !errors.Is(err, origin.ErrNotFound) {
				result.Error = ItemError(err)
			}
			resp.Results[i] = result
		})
	})
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

// mayRevalidate reports whether a client may replace the description that all others read. In doubt it may,
// because it would otherwise miss a flushed write.
func (s *Service) mayRevalidate(ctx context.Context, namespace uint32, key []byte) bool {
	if s.cfg.FollowsOrigins {
		return true
	}
	c, err := s.cfg.Catalogs.Search(ctx, namespace, func(c catalog.Catalog) bool { return c.IsExternal(key) })
	return err != nil || c.IsExternal(key)
}

// syncInvalidations brings st.invalidations up to date. That counter rises whenever the namespace's
// cached object sizes and versions must be discarded. If a client claims to have seen a higher
// count, syncInvalidations reads the count from the catalog. It never adopts the client's number,
// because a falsely high one would hide later increases.
func (s *Service) syncInvalidations(ctx context.Context, st *store, claimed uint64) error {
	if claimed <= st.invalidations.Load() {
		return nil
	}
	c, err := s.cfg.Catalogs.Search(ctx, st.namespace, func(c catalog.Catalog) bool {
		return c.Head.Invalidations >= claimed
	})
	if err != nil {
		return err
	}
	for {
		known := st.invalidations.Load()
		if st.invalidations.CompareAndSwap(known, max(known, c.Head.Invalidations)) {
			return nil
		}
	}
}

type describeOptions struct {
	read       bool // the caller will read the object
	revalidate bool // ask the origin even if the answer is cached
}

// describe returns the size, version and modification time of an object. Concurrent callers share
// one request to the origin.
func (s *Service) describe(
	ctx context.Context, st *store, key *kvdv1.DescribeRequest_Key, opts describeOptions,
) (layout.Description, error) {
	invalidations := st.invalidations.Load()
	id := st.lookupID(key.GetKey(), invalidations)
	for {
		f, started := st.ownerFlights.join(ctx, id)
		if started {
			defer f.leave()
			defer st.ownerFlights.end(id, f)
			d, err := s.describeExclusively(ctx, st, key, invalidations, opts)
			f.publish(ctx, blocks{}, err)
			return d, err
		}
		_, err := st.ownerFlights.wait(ctx, id, f)
		f.leave()
		// This caller waited for another caller's request to the origin, which may have begun
		// before the key was created. A caller that demands a fresh answer must therefore ask again
		// if the result was "not found".
		askAgain := opts.revalidate && errors.Is(err, origin.ErrNotFound)
		if err != nil && !askAgain {
			return layout.Description{}, err
		}
	}
}

// lookupID returns the key under which concurrent callers share one origin request for an object's
// size and version. It includes the count of invalidations, so that a lookup from before an
// invalidation does not answer a request from after it.
func (st *store) lookupID(key []byte, invalidations uint64) layout.CacheKey {
	return layout.MakeCacheKey(st.scope.DescriptionID(key), int64(invalidations))
}

// describeExclusively returns the description (size and version) of an object from the cache if
// that is still valid, and otherwise from the origin. The caller must have started the key's entry
// in st.ownerFlights, which makes concurrent lookups of the key wait. A cached description is
// replaced only once the origin has answered, so it survives an outage.
func (s *Service) describeExclusively(
	ctx context.Context, st *store, key *kvdv1.DescribeRequest_Key, invalidations uint64, opts describeOptions,
) (layout.Description, error) {
	c := &chunk{
		key:    layout.MakeCacheKey(st.scope.DescriptionID(key.GetKey()), 0),
		object: origin.Object{Key: string(key.GetKey())},
		size:   layout.DescriptionSize,
		length: layout.DescriptionSize,
	}
	id := st.lookupID(key.GetKey(), invalidations)
	st.readLocal(ctx, []*chunk{c}, &reply{})
	var cached layout.Description
	if c.answered() {
		cached = layout.DecodeDescription((*[layout.DescriptionSize]byte)(*c.inline))
	}
	switch {
	case opts.revalidate:
	case c.answered() && cached.Invalidations == invalidations && !s.isUnreadable(ctx, st.namespace, key, cached):
		return cached, nil
	case !c.answered() && st.absent.contains(id):
		return layout.Description{}, origin.ErrNotFound
	}

	// If the caller is about to read the object, the lookup can also prefetch its first chunk. Skip
	// the prefetch if the object's size and version were already cached, because such an object is
	// probably unchanged and its data cached too.
	o, err := st.lookUp(ctx, c.object.Key, opts.read && !c.answered())
	if errors.Is(err, origin.ErrNotFound) {
		st.drop(c)
		st.absent.add(id)
	}
	if err != nil {
		return layout.Description{}, err
	}
	st.rememberAttributes(o)
	d := layout.Description{Size: o.Size, ModTime: ModTime(o), Version: o.Version, Invalidations: invalidations}
	if d == cached {
		return d, nil
	}
	st.drop(c)
	if b, ok := d.Encode(); ok {
		st.disk.Put(st.diskKey(c), b)
		st.admit(c, b)
	}
	return d, nil
}

// isUnreadable reports whether the object version in d can no longer be read: the client reports
// that the origin has replaced it, and some of its chunks are not cached. The caller then looks up
// the new version. If the client's report alone sufficed, a client with a read-only token could
// change the version that all clients see.
func (s *Service) isUnreadable(
	ctx context.Context, namespace uint32, key *kvdv1.DescribeRequest_Key, d layout.Description,
) bool {
	if d.Version != string(key.GetOutdatedVersion()) {
		return false
	}
	o := origin.Object{Key: string(key.GetKey()), Size: d.Size, Version: d.Version}
	return d.Version != "" && !s.isCachedAtOwners(ctx, namespace, o)
}

// lookUp gets an object's size and version with one request to the origin. If read is set, the same
// request also prefetches the object's first chunk.
func (st *store) lookUp(ctx context.Context, key string, read bool) (origin.Object, error) {
	if !read {
		return st.origin.stat(ctx, key)
	}
	release, err := st.origin.reserve(ctx, key, st.firstChunks.estimate())
	if err != nil {
		return origin.Object{}, err
	}
	defer release()
	var first *buffer
	o, _, err := st.origin.readFirst(ctx, key, layout.ChunkSize, func(size int) []byte {
		st.firstChunks.observe(size)
		first = newHeapBuffer(size)
		return first.data
	})
	if first != nil {
		defer first.release()
		if err == nil {
			st.addPrefetched(ctx, o, first)
		}
	}
	return o, err
}

// A sizeEstimator predicts the size of an object's first chunk, because memory must be reserved
// before the origin reveals the size. Always reserving a whole chunk would allow too few concurrent
// requests for small objects. The estimate starts at a whole chunk, falls slowly and rises at once.
type sizeEstimator struct {
	// margin is layout.ChunkSize minus the estimate, so that the zero value estimates a whole
	// chunk.
	margin atomic.Int64
}

func (e *sizeEstimator) estimate() int { return layout.ChunkSize - int(e.margin.Load()) }

func (e *sizeEstimator) observe(size int) {
	estimate := max(size, e.estimate()-e.estimate()/16)
	e.margin.Store(int64(layout.ChunkSize - estimate))
}

// A negativeCache remembers the keys that the origin has recently reported as absent. It is cleared
// when it is full.
type negativeCache struct {
	mu    sync.Mutex
	since map[layout.CacheKey]time.Time
}

func (a *negativeCache) add(key layout.CacheKey) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.since == nil || len(a.since) == maxAbsent {
		a.since = map[layout.CacheKey]time.Time{}
	}
	a.since[key] = time.Now()
}

func (a *negativeCache) contains(key layout.CacheKey) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	since, ok := a.since[key]
	return ok && time.Since(since) < absenceTTL
}
