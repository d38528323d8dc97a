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

const (
	// absenceTTL is how long a node remembers that the origin lacks a key.
	absenceTTL = 5 * time.Second
	maxAbsent  = 1 << 14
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
	release() // an origin that hangs must not hold the node's resources
	resp := &kvdv1.DescribeResponse{Done: true, Results: make([]*kvdv1.DescribeResponse_Result, len(req.GetKeys()))}
	positions := make([]int, len(req.GetKeys()))
	for i := range positions {
		positions[i] = i
	}
	opts := describeOptions{read: req.GetRead(), revalidate: req.GetRevalidate() && s.cfg.FollowsOrigins}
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

// syncInvalidations reads the count of invalidations from the catalog if a client has seen a higher one. It
// never adopts the client's, which could make later invalidations ineffective.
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

// describe returns the description of a key. Concurrent callers share one request to the origin.
func (s *Service) describe(
	ctx context.Context, st *store, key *kvdv1.DescribeRequest_Key, opts describeOptions,
) (layout.Description, error) {
	invalidations := st.invalidations.Load()
	id := st.lookupID(key.GetKey(), invalidations)
	for {
		f, started := st.ownerFlights.join(id)
		if started {
			defer f.leave()
			defer st.ownerFlights.end(id, f)
			d, err := s.describeExclusively(ctx, st, key, invalidations, opts)
			f.publish(ctx, blocks{}, err)
			return d, err
		}
		_, err := f.wait(ctx)
		f.leave()
		// The other request may have begun before the key was written.
		askAgain := opts.revalidate && errors.Is(err, origin.ErrNotFound)
		if err != nil && !askAgain {
			return layout.Description{}, err
		}
	}
}

// lookupID names the lookups of a key that can share an answer.
func (st *store) lookupID(key []byte, invalidations uint64) layout.CacheKey {
	return layout.MakeCacheKey(st.scope.DescriptionID(key), int64(invalidations))
}

// describeExclusively replaces a cached description only once the origin has answered.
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

	// An object that was described before is probably unchanged and cached, so do not read it.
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

// isUnreadable reports whether a client has found the described version gone from the origin, and the
// cluster cannot serve it either. The client's word is not enough, because a token that may only read
// could otherwise change the version that all clients see.
func (s *Service) isUnreadable(
	ctx context.Context, namespace uint32, key *kvdv1.DescribeRequest_Key, d layout.Description,
) bool {
	if d.Version != string(key.GetOutdatedVersion()) {
		return false
	}
	o := origin.Object{Key: string(key.GetKey()), Size: d.Size, Version: d.Version}
	return d.Version != "" && !s.isCachedAtOwners(ctx, namespace, o)
}

// lookUp makes one request to the origin. If read is set, that also fetches the object's first chunk.
func (st *store) lookUp(ctx context.Context, key string, read bool) (origin.Object, error) {
	if !read {
		return st.origin.stat(ctx, key)
	}
	release, err := st.origin.reserve(ctx, st.firstChunks.estimate())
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

// A sizeEstimator predicts the size of an object's first chunk, for which memory must be reserved
// before it is known. Reserving a whole chunk would leave few requests for small samples in flight.
// The estimate starts at a whole chunk, falls slowly and rises at once.
type sizeEstimator struct {
	margin atomic.Int64 // by which the estimate is below layout.ChunkSize
}

func (e *sizeEstimator) estimate() int { return layout.ChunkSize - int(e.margin.Load()) }

func (e *sizeEstimator) observe(size int) {
	estimate := max(size, e.estimate()-e.estimate()/16)
	e.margin.Store(int64(layout.ChunkSize - estimate))
}

// negativeCache remembers the keys that the origin has recently lacked. It forgets all when it is full.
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
