package readthrough

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// maxDiskReads limits the concurrent disk reads of one request.
	maxDiskReads = 32
	// gatherTime is how long hits wait for the misses of their request.
	gatherTime = 5 * time.Millisecond
)

// A chunk is one item of a FetchRequest.
type chunk struct {
	key          layout.CacheKey
	object       origin.Object
	upload       layout.ValueID // instead of object, if the chunk is in a piece
	revision     string         // see kvdv1.FetchRequest
	index        int64
	size         int
	skip, length int  // the requested range
	readAhead    bool // see kvdv1.FetchRequest
	heldTried    bool // the node's own copy of its piece has been tried

	result  kvdv1.FetchResponse_Result
	inline  *[]byte // the range, from protoalias.Buffers, if the delivery is inline
	release func()  // if set, returns the inline bytes to admission control
}

// A valueKey identifies what a chunk is a part of: a version of an origin object, or an upload.
type valueKey struct {
	object origin.Object
	upload layout.ValueID
}

func (c *chunk) value() valueKey { return valueKey{c.object, c.upload} }

func (c *chunk) fail(err error) { c.result.Error = ItemError(err) }

// answered reports whether the chunk has its result.
func (c *chunk) answered() bool {
	return c.result.GetTier() != kvdv1.Tier_TIER_UNSPECIFIED || c.result.GetError() != nil
}

// Fetch implements kvdv1.CacheServer.
func (s *Service) Fetch(stream kvdv1.Cache_FetchServer) error {
	held := &heldSlots{shares: s.shares, token: auth.FromContext(stream.Context()).Account().TokenID}
	held.peer = auth.ClaimsPeer(stream.Context()) && held.token == ""
	defer held.release()
	for first := true; ; first = false {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if !first && req.GetMode() == kvdv1.FetchRequest_MODE_UNSPECIFIED && len(req.GetChunks()) == 0 {
			held.renew() // the client is still reading
			continue
		}
		held.release()
		if err := s.fetch(stream, req, held); err != nil {
			return err
		}
	}
}

func (s *Service) fetch(stream kvdv1.Cache_FetchServer, req *kvdv1.FetchRequest, held *heldSlots) error {
	ctx := stream.Context()
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	r := &reply{memory: s.cfg.Arena.OpenNamespace(ns.GetId()), oneSided: req.GetOneSided() && ns.GetOneSided(), held: held}
	r.peer = held.peer
	r.cachedOnly = req.GetMode() == kvdv1.FetchRequest_MODE_READ_CACHED
	if req.GetMode() == kvdv1.FetchRequest_MODE_READ_REPLICATED {
		return s.fetchReplicated(stream, ns, req, r)
	}
	st, err := s.store(ns)
	if err != nil {
		return err
	}
	switch req.GetMode() {
	case kvdv1.FetchRequest_MODE_READ, kvdv1.FetchRequest_MODE_READ_THROUGH,
		kvdv1.FetchRequest_MODE_RELAY, kvdv1.FetchRequest_MODE_READ_CACHED:
		return s.fetchCached(stream, st, req, r)
	case kvdv1.FetchRequest_MODE_LOCATE:
		resp, err := s.inspect(ctx, st, req)
		if err != nil {
			return err
		}
		return stream.Send(resp)
	}
	return rpcerr.Invalid("only a job can warm or evict chunks")
}

// fetchCached serves a request for cached chunks. Admission control covers it only until the hits have
// been sent, so that an origin that hangs cannot hold the node's resources.
func (s *Service) fetchCached(stream kvdv1.Cache_FetchServer, st *store, req *kvdv1.FetchRequest, r *reply) error {
	ctx := stream.Context()
	chunks, size, err := parseChunks(req, st.identify)
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return err
	}
	release = sync.OnceFunc(release)
	defer release()
	st.readCached(ctx, chunks, r)
	respond := func(chunks []*chunk, done bool) error {
		defer release() // the stream makes its own reservation for queued data
		for _, c := range chunks {
			if !r.peer { // which counts the read of its own client
				st.counts.countRead(c)
			}
			if c.release != nil {
				defer c.release()
			}
		}
		return send(stream, &kvdv1.FetchResponse{Done: done, Table: st.table()}, chunks)
	}
	var misses []*chunk
	missedBytes := 0
	for _, c := range chunks {
		switch {
		case c.answered():
		case st.mayLoad(req.GetMode(), c):
			misses = append(misses, c)
			missedBytes += c.size
		default:
			c.result.Tier = kvdv1.Tier_TIER_ORIGIN
		}
	}
	if len(misses) == 0 {
		return respond(chunks, true)
	}
	hits := slices.DeleteFunc(chunks, func(c *chunk) bool { return !c.answered() })

	if req.GetReadAhead() {
		ctx = origin.WithPriority(ctx, origin.ReadAhead)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	arrivals := make(chan *chunk, len(misses))
	loaded := make(chan struct{})
	account := auth.FromContext(ctx).Account()
	var panicked error // valid once loaded is closed
	go func() {
		defer close(loaded)
		panicked = syncutil.Catch(func() error {
			st.loadAs(ctx, req.GetMode(), misses, readDemand{st, r}, func(c *chunk) {
				admitInline(s.cfg.Limiter, account, c)
				arrivals <- c
			})
			return nil
		})
	}()
	if r.mayStage() && req.GetMode() == kvdv1.FetchRequest_MODE_READ { // copies seldom need slots
		defer st.expectSlots(r.memory, missedBytes)()
	}
	return gather(hits, arrivals, loaded, func(chunks []*chunk, done bool) error {
		if done && panicked != nil {
			panic(panicked) // on the handler's goroutine, where it fails only this request
		}
		err := respond(chunks, done)
		if err != nil {
			cancel()
		}
		return err
	})
}

// mayLoad reports whether a request in the given mode waits for a chunk that is not cached.
func (st *store) mayLoad(mode kvdv1.FetchRequest_Mode, c *chunk) bool {
	if mode == kvdv1.FetchRequest_MODE_RELAY {
		return st.reserve.has(c.key) || st.reading.expects(c)
	}
	return mode != kvdv1.FetchRequest_MODE_READ_CACHED
}

// loadAs answers for the misses of a request in the given mode; see store.load.
func (st *store) loadAs(
	ctx context.Context, mode kvdv1.FetchRequest_Mode, misses []*chunk, d readDemand, done func(*chunk),
) {
	switch mode {
	case kvdv1.FetchRequest_MODE_READ_THROUGH:
		st.loadThrough(ctx, misses, d, done)
	case kvdv1.FetchRequest_MODE_RELAY:
		st.loadCopies(ctx, misses, true, d, done)
	default:
		st.load(ctx, misses, d, done)
	}
}

// expectSlots uses the wait for some misses to fault in the memory for their slots and those of other
// requests. Call done when they have been answered.
func (st *store) expectSlots(memory *arena.Namespace, size int) (done func()) {
	memory.PrepareSlots(int(st.awaitedBytes.Add(int64(size))))
	return func() { st.awaitedBytes.Add(-int64(size)) }
}

// gather passes the ready chunks, and those that arrive until loaded is closed, to respond. It
// returns the first error only at the end, so that no work outlives the request.
//
// The first response tells the client that the node is waiting for the origin. Later arrivals travel
// with the heartbeats or the last response: the client waits for all of them anyway, and a response
// costs both sides about as much CPU time as a sample.
func gather(
	ready []*chunk, arrivals <-chan *chunk, loaded <-chan struct{}, respond func(chunks []*chunk, done bool) error,
) (err error) {
	timer := time.NewTimer(gatherTime)
	defer timer.Stop()
	for done := false; !done; {
		select {
		case <-loaded:
			done = true
		case <-timer.C:
		}
		for range len(arrivals) {
			ready = append(ready, <-arrivals)
		}
		if failure := respond(ready, done); err == nil {
			err = failure
		}
		ready = nil
		timer.Reset(heartbeatInterval)
	}
	return err
}

// parseChunks validates a request and returns its chunks and the memory needed to read them. The
// identify function sets a chunk's size and identity, or returns false if they are invalid.
func parseChunks(
	req *kvdv1.FetchRequest, identify func(*chunk, *kvdv1.FetchRequest_Chunk) bool,
) (chunks []*chunk, size int, err error) {
	if n := len(req.GetChunks()); n > layout.MaxCacheBatch {
		return nil, 0, rpcerr.Invalid("cache request has %d items; the limit is %d", n, layout.MaxCacheBatch)
	}
	all := make([]chunk, len(req.GetChunks()))
	chunks = make([]*chunk, len(all))
	for i, wanted := range req.GetChunks() {
		c := &all[i]
		c.result.Position = uint32(i)
		c.revision = req.GetRevision()
		c.readAhead = req.GetReadAhead()
		if !identify(c, wanted) || c.written() != all[0].written() {
			return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the request has an invalid size, version or chunk index",
				wanted.GetKey())
		}
		c.length = c.size
		if part := wanted.GetRange(); part != nil {
			if part.GetLength() == 0 || uint64(part.GetOffset())+uint64(part.GetLength()) > uint64(c.size) {
				return nil, 0, rpcerr.Invalid("fetch chunk of key %.256q: the range is empty or exceeds the chunk", wanted.GetKey())
			}
			c.skip = int(part.GetOffset())
			c.length = int(part.GetLength())
		}
		if mode := req.GetMode(); mode != kvdv1.FetchRequest_MODE_LOCATE && mode != kvdv1.FetchRequest_MODE_DROP {
			size += c.size // even a small range may require loading the whole chunk
		}
		chunks[i] = c
	}
	if size > layout.MaxFetchBytes {
		return nil, 0, rpcerr.Invalid("chunk fetch request for %d bytes exceeds the limit of %d", size, layout.MaxFetchBytes)
	}
	return chunks, size, nil
}

// inspect serves a request in a mode that returns no data.
func (s *Service) inspect(ctx context.Context, st *store, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	chunks, _, err := parseChunks(req, st.identify)
	if err != nil {
		return nil, err
	}
	release, err := s.admit(ctx, len(chunks), 0)
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.FetchResponse{Done: true, Table: st.table()}
	for _, c := range chunks {
		resp.Results = append(resp.Results, &c.result)
		if req.GetMode() == kvdv1.FetchRequest_MODE_DROP {
			st.drop(c)
		} else {
			c.result.Tier = st.locate(c)
		}
	}
	release()
	if req.GetMode() == kvdv1.FetchRequest_MODE_WARM {
		st.warm(ctx, chunks)
	}
	return resp, nil
}

// Maintain implements kvdv1.CacheServer.
func (s *Service) Maintain(req *kvdv1.FetchRequest, stream kvdv1.Cache_MaintainServer) error {
	var resp *kvdv1.FetchResponse
	var err error
	WithHeartbeats(stream, nil, func() { resp, err = s.MaintainHere(stream.Context(), req) })
	if err != nil {
		return err
	}
	return stream.Send(resp)
}

// MaintainHere is Maintain for callers on this node.
func (s *Service) MaintainHere(ctx context.Context, req *kvdv1.FetchRequest) (*kvdv1.FetchResponse, error) {
	ns, err := s.cfg.Namespaces.NamespaceByID(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	st, err := s.store(ns)
	if err != nil {
		return nil, err
	}
	return s.inspect(ctx, st, req)
}
