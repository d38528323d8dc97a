package readthrough

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/diskcache"
	"github.com/kvd-io/kvd/storage/layout"
)

// Describe implements kvdv1.CacheServer.
func (s *Service) Describe(req *kvdv1.DescribeRequest, stream kvdv1.Cache_DescribeServer) error {
	ctx := stream.Context()
	arrived := s.metadata.now()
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
		parallel(positions, maxOriginRequests, func(i int) {
			key := req.GetKeys()[i]
			if key.GetAttributes() != nil {
				resp.Results[i] = st.attributes(ctx, key.GetKey(), key.GetAttributes())
				return
			}
			d, age, err := st.describe(ctx, key, arrived, req.GetRead())
			if err != nil {
				resp.Results[i] = &kvdv1.DescribeResponse_Result{Error: ItemError(err)}
				return
			}
			resp.Results[i] = &kvdv1.DescribeResponse_Result{
				Size:           d.Size,
				Version:        []byte(d.Version),
				ModifiedUnixMs: d.ModTime,
				AgeNs:          int64(age),
			}
		})
	})
	return stream.Send(resp)
}

// DescribeAtOwner returns a description of a key that is younger than maxAge, and its age. It asks
// the key's owner, or the origin if that fails. It performs no authorization.
func (s *Service) DescribeAtOwner(
	ctx context.Context, ns *kvdv1.NamespaceInfo, key string, maxAge time.Duration,
) (layout.Description, time.Duration, error) {
	arrived := s.metadata.now()
	st, err := s.store(ns)
	if err != nil {
		return layout.Description{}, 0, err
	}
	req := &kvdv1.DescribeRequest_Key{Key: []byte(key), MaxAgeNs: int64(maxAge), MaxAbsenceAgeNs: int64(maxAge)}
	if r := s.cfg.Chunks.Describe(ctx, ns.GetId(), req); r != nil {
		d := layout.Description{Size: r.GetSize(), ModTime: r.GetModifiedUnixMs(), Version: string(r.GetVersion())}
		return d, time.Duration(r.GetAgeNs()), nil
	}
	return st.describe(ctx, req, arrived, false)
}

// describe returns a key's description and its age. willRead means that the caller will read the
// object.
func (st *store) describe(
	ctx context.Context, req *kvdv1.DescribeRequest_Key, arrived moment, willRead bool,
) (layout.Description, time.Duration, error) {
	key := string(req.GetKey())
	want := freshness{arrived, time.Duration(max(req.GetMaxAgeNs(), req.GetMaxAbsenceAgeNs()))}
	for {
		m, err := st.shareLookup(ctx, key, want, willRead)
		if err != nil {
			return layout.Description{}, 0, err
		}
		// Only the result tells which of the two limits applies.
		want.maxAge = time.Duration(req.GetMaxAbsenceAgeNs())
		if m.description.Exists() {
			want.maxAge = time.Duration(req.GetMaxAgeNs())
		}
		if want.accepts(m) {
			return m.description, want.ageOf(m), nil
		}
	}
}

// shareLookup returns the origin's metadata for a key.
//
// The node that looks a key up also owns its first chunk, so a first read of a small object takes
// a single request. But if the node has seen the object, that is probably unchanged, and its bytes
// must not be fetched again.
func (st *store) shareLookup(ctx context.Context, key string, want freshness, willRead bool) (metadata, error) {
	view, err := st.view(ctx, want)
	if err != nil {
		return metadata{}, err
	}
	query := "key " + key
	return view.get(ctx, query, func(ctx context.Context) (metadata, error) {
		mayBeCached := view.last(query).description.Exists() || (willRead && st.mayHaveFirstChunk(key))
		o, err := st.lookUp(ctx, key, willRead && !mayBeCached)
		if mayBeCached && errors.Is(err, origin.ErrNotFound) {
			// The response to a HEAD has no body, so only a GET tells a deleted object from a missing bucket.
			o, err = st.lookUp(ctx, key, true)
		}
		if errors.Is(err, origin.ErrNotFound) {
			return metadata{}, nil
		}
		if err != nil {
			return metadata{}, err
		}
		st.rememberAttributes(o)
		return metadata{description: DescriptionOf(o)}, nil
	})
}

// mayHaveFirstChunk reports whether the disk tier or a previous owner probably has the start of some
// version of an object.
func (st *store) mayHaveFirstChunk(key string) bool {
	if st.hasPreviousOwners && !st.previousOwners.tripped() {
		return true
	}
	first := diskcache.Key{Namespace: st.namespace, Placement: st.scope.Placement([]byte(key), 0)}
	return st.disk.ContainsAnyVersion(first)
}

// DescriptionOf returns the description of an object.
func DescriptionOf(o origin.Object) layout.Description {
	return layout.Description{Size: o.Size, ModTime: ModTime(o), Version: o.Version}
}

// lookUp gets an object's size and version with one request to the origin. If read is set, the same
// request also prefetches the object's first chunk.
func (st *store) lookUp(ctx context.Context, key string, read bool) (origin.Object, error) {
	if !read {
		o, err := st.origin.stat(ctx, key)
		if err == nil {
			st.revalidateLookup(ctx, o)
		}
		return o, err
	}
	trace := logutil.StartTrace("memory")
	defer st.origin.logIfSlow(key, &trace)
	release, err := st.origin.reserve(ctx, key, st.firstChunks.estimate())
	if err != nil {
		return origin.Object{}, err
	}
	defer release()
	trace.Enter("response")
	var first *buffer
	o, _, err := st.origin.readFirst(ctx, key, layout.ChunkSize, func(size int) []byte {
		trace.Enter("transfer")
		st.firstChunks.observe(size)
		first = newHeapBuffer(size)
		return first.data
	})
	if first != nil {
		defer first.release()
		if err == nil {
			trace.Enter("cache")
			st.revalidateLookup(ctx, o)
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
