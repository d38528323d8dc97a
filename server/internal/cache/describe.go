package cache

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// absenceTTL is how long a node remembers that the origin lacks a key.
	absenceTTL = 5 * time.Second
	maxAbsent  = 1 << 14
	// maxDescribeData limits the contents in one response. Clients fetch the rest from the cache.
	maxDescribeData = layout.MaxFetchBytes / 2
)

// Describe implements kvdv1.CacheServer.
func (s *Service) Describe(req *kvdv1.DescribeRequest, stream kvdv1.Cache_DescribeServer) error {
	ctx := stream.Context()
	st, err := s.open(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(req.GetKeys()), proto.Size(req)+maxDescribeData)
	if err != nil {
		return err
	}
	defer release()
	resp := &kvdv1.DescribeResponse{Done: true, Results: make([]*kvdv1.DescribeResponse_Result, len(req.GetKeys()))}
	positions := make([]int, len(req.GetKeys()))
	for i := range positions {
		positions[i] = i
	}
	var attached atomic.Int64
	WithHeartbeats(stream, nil, func() {
		if err = s.catchUp(ctx, st, req.GetInvalidations()); err != nil {
			return
		}
		parallel(positions, maxOriginRequests, func(i int) {
			d, data, err := st.describe(ctx, req.GetKeys()[i], req.GetRead())
			result := &kvdv1.DescribeResponse_Result{Found: err == nil, Size: d.Size, Version: []byte(d.Version), ModifiedUnixMs: d.ModTime}
			if err != nil && !errors.Is(err, origin.ErrNotFound) {
				result.Error = ItemError(err)
			}
			if len(data) > 0 && int64(len(data)) == d.Size && attached.Add(d.Size) <= maxDescribeData {
				result.Data = data
				st.counts.countRead(kvdv1.Tier_TIER_ORIGIN, len(data))
			}
			resp.Results[i] = result
		})
	})
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

// catchUp reads the count of invalidations from the catalog if a client has seen a higher one. It
// never adopts the client's, which could make later invalidations ineffective.
func (s *Service) catchUp(ctx context.Context, st *store, claimed uint64) error {
	if claimed <= st.invalidations.Load() {
		return nil
	}
	c, err := s.cfg.Catalogs.Read(ctx, st.namespace)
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

// describe returns the description of a key, and the first chunk if it has just read that from the
// origin. Concurrent callers share one request to the origin.
func (st *store) describe(ctx context.Context, key *kvdv1.DescribeRequest_Key, read bool) (layout.Description, []byte, error) {
	id := layout.MakeCacheKey(st.scope.DescriptionID(key.GetKey(), st.invalidations.Load()), 0)
	for {
		if f := st.loads.join(id); f != nil {
			if _, err := f.wait(ctx); err != nil {
				return layout.Description{}, nil, err
			}
			continue
		}
		d, data, err := st.describeExclusively(ctx, id, key, read)
		st.loads.finish(ctx, id, nil, err)
		return d, data, err
	}
}

func (st *store) describeExclusively(
	ctx context.Context, id layout.CacheKey, key *kvdv1.DescribeRequest_Key, read bool,
) (layout.Description, []byte, error) {
	var encoded [layout.DescriptionSize]byte
	named := origin.Object{Key: string(key.GetKey())}
	cached := wholeChunk(id, named, encoded[:])
	if st.readCached(ctx, cached) {
		d := layout.DecodeDescription(&encoded)
		if d.Version == "" || d.Version != string(key.GetOutdatedVersion()) {
			return d, nil, nil
		}
		st.drop(cached)
	}
	if st.absent.contains(id) {
		return layout.Description{}, nil, origin.ErrNotFound
	}
	o, data, err := st.lookUp(ctx, key.GetKey(), read)
	if errors.Is(err, origin.ErrNotFound) {
		st.absent.add(id)
	}
	if err != nil {
		return layout.Description{}, nil, err
	}
	d := layout.Description{Size: o.Size, ModTime: ModTime(o), Version: o.Version}
	if b, ok := d.Encode(); ok {
		st.keep(wholeChunk(id, named, b))
	}
	return d, data, nil
}

func wholeChunk(key layout.CacheKey, o origin.Object, data []byte) *chunk {
	return &chunk{key: key, object: o, size: len(data), length: len(data), data: data}
}

// lookUp makes one request to the origin. If read is set, it also caches and returns the object's
// first chunk.
func (st *store) lookUp(ctx context.Context, key []byte, read bool) (origin.Object, []byte, error) {
	if !read {
		o, err := st.source.stat(ctx, string(key))
		return o, nil, err
	}
	o, data, err := st.source.readFirst(ctx, string(key), layout.ChunkSize, func(size int) []byte { return make([]byte, size) })
	if err != nil {
		return origin.Object{}, nil, err
	}
	first := wholeChunk(layout.MakeCacheKey(st.scope.Manifest(key, o.Version, o.Size).ID, 0), o, data)
	if len(data) > 0 && st.locate(first) == kvdv1.Tier_TIER_ORIGIN {
		st.keep(first)
	}
	return o, data, nil
}

// absentKeys remembers the keys that the origin has recently lacked. It forgets all when it is full.
type absentKeys struct {
	mu    sync.Mutex
	since map[layout.CacheKey]time.Time
}

func (a *absentKeys) add(key layout.CacheKey) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.since == nil || len(a.since) == maxAbsent {
		a.since = map[layout.CacheKey]time.Time{}
	}
	a.since[key] = time.Now()
}

func (a *absentKeys) contains(key layout.CacheKey) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	since, ok := a.since[key]
	return ok && time.Since(since) < absenceTTL
}
