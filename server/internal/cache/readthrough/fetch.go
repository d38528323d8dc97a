package readthrough

import (
	"errors"
	"io"
	"log/slog"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxDiskReads limits the concurrent disk reads of one request.
	maxDiskReads = 32
	// gatherTime is how long a request's cache hits are held back in the hope that its misses can
	// be sent in the same response.
	gatherTime = 5 * time.Millisecond
)

// A chunk is one item of a FetchRequest, together with its result.
type chunk struct {
	key    layout.CacheKey
	object origin.Object
	// stamp is what the node had recorded for object when the chunk was requested or read; see revalidate.go.
	stamp uint32
	// indexID is set if object stands for the index of a listing; see indexes.go.
	indexID uint64
	// blob is set instead of object for a write-back chunk.
	blob layout.ValueID
	// receipt is set, along with blob and object.Key, for an evictable chunk.
	receipt layout.Receipt
	// revision is the ID of the revision that the client has opened, if any.
	revision string
	index    int64
	size     int
	// skip and length are the offset and size of the requested range within the chunk.
	skip, length int
	// readAhead means that no caller is waiting for the chunk yet.
	readAhead bool
	// random means that the client is unlikely to need the rest of the chunk; see ranges.go.
	random bool
	// substitute means that the client has asked this node for a part of the chunk although the
	// chunk's owner is running; see ranges.go.
	substitute bool
	// copyTried means that the node has already looked for the chunk on its own drives. It applies
	// only to write-back chunks.
	copyTried bool

	result kvdv1.FetchResponse_Result
	// inline holds the requested range if it is sent over gRPC. It is from protoalias.Buffers.
	inline *[]byte
	// release, if set, returns the memory reserved for the inline field to admission control.
	release func()
}

// A valueKey identifies what a chunk is a part of: a version of an origin object, or a large value
// that a client wrote to the cluster.
type valueKey struct {
	object origin.Object
	blob   layout.ValueID
}

func (c *chunk) value() valueKey { return valueKey{c.object, c.blob} }

func (c *chunk) fail(err error) { c.result.Error = ItemError(err) }

// answered reports whether the chunk has its result.
func (c *chunk) answered() bool {
	return c.result.GetTier() != kvdv1.Tier_TIER_UNSPECIFIED || c.result.GetError() != nil
}

// Server implements kvdv1.CacheServer. Besides the cached chunks of its Service, it serves the
// chunks of replicated values and of large values written to writable namespaces, because they
// reach clients through the same registered memory.
type Server struct {
	*Service
	replicas Replicas
	pieces   Pieces
}

// NewServer returns a Server that serves cached origin objects from s, replicated values from
// replicas, and the large values of writable namespaces from pieces.
func NewServer(s *Service, replicas Replicas, pieces Pieces) *Server {
	return &Server{Service: s, replicas: replicas, pieces: pieces}
}

// Fetch implements kvdv1.CacheServer. A stream carries one request at a time and is reused, like an
// HTTP/1.1 connection. Each request releases the buffers from which the client read the previous
// response's chunks.
func (s *Server) Fetch(stream kvdv1.Cache_FetchServer) error {
	held := &heldSlots{quotas: s.slotQuotas, token: auth.FromContext(stream.Context()).Account().TokenID}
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
			// An empty request means that the client is still reading the previous request's chunks
			// directly from this node's buffers, so extend the time for which those are reserved.
			held.renew()
			continue
		}
		held.release()
		if err := s.fetch(stream, req, held); err != nil {
			return err
		}
	}
}

// fetch serves one request of a Fetch stream. The request's mode decides where the node gets the
// chunks that it lacks.
func (s *Server) fetch(stream kvdv1.Cache_FetchServer, req *kvdv1.FetchRequest, held *heldSlots) error {
	ctx := stream.Context()
	ns, err := auth.FromContext(ctx).AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return err
	}
	r := &reply{
		memory:     s.cfg.Arena.OpenNamespace(ns.GetId()),
		oneSided:   req.GetOneSided() && ns.GetOneSided(),
		held:       held,
		peer:       held.peer,
		cachedOnly: req.GetMode() == kvdv1.FetchRequest_MODE_READ_CACHED,
	}
	if req.GetMode() == kvdv1.FetchRequest_MODE_READ_REPLICATED {
		return s.fetchReplicated(stream, ns, req, r)
	}
	st, backing, err := s.backingOf(ns, req)
	if err != nil {
		return err
	}

	var serve func(*fetch) error
	switch req.GetMode() {
	case kvdv1.FetchRequest_MODE_READ:
		serve = serveAsOwner
		if ns.GetEvict() {
			serve = serveAsHostCache // A client that cannot reach a chunk's owner asks another node.
		}
	case kvdv1.FetchRequest_MODE_READ_THROUGH:
		serve = serveAsHostCache
	case kvdv1.FetchRequest_MODE_RELAY:
		serve = serveAsRelay
	case kvdv1.FetchRequest_MODE_READ_CACHED:
		serve = serveStored
	case kvdv1.FetchRequest_MODE_PREFETCH, kvdv1.FetchRequest_MODE_RELEASE:
		if ns.GetEvict() {
			return errNoOrigin(ns)
		}
		return s.serveHint(stream, st, req)
	default:
		return rpcerr.Invalid("only a job can warm, locate or evict chunks")
	}

	chunks, size, err := parseChunks(req, backing.identify)
	if err != nil {
		return err
	}
	release, err := s.admit(ctx, len(chunks), size)
	if err != nil {
		return err
	}
	f := &fetch{
		stream:    stream,
		namespace: ns,
		traffic:   s.cfg.Traffic,
		dest:      readDestination{store: st, backing: backing, reply: r},
		chunks:    chunks,
		readAhead: req.GetReadAhead(),
		limiter:   s.cfg.Limiter,
		release:   sync.OnceFunc(release),
		trace:     logutil.StartTrace("cache"),
	}
	defer s.logIfSlow(ns, req, size, &f.trace)
	defer f.release()
	f.withHeartbeats(func() { backing.readLocal(ctx, chunks, r) })
	return serve(f)
}

// logIfSlow logs the trace of a request for size bytes if it was slow.
func (s *Server) logIfSlow(ns *kvdv1.NamespaceInfo, req *kvdv1.FetchRequest, size int, trace *logutil.Trace) {
	if trace.Elapsed() >= logutil.SlowFetch {
		s.cfg.Logger.Warn("slow fetch",
			slog.String("namespace", ns.GetName()),
			slog.Int("chunks", len(req.GetChunks())),
			slog.Any("bytes", size),
			slog.Bool("read_ahead", req.GetReadAhead()),
			trace.Attr())
	}
}

// backingOf returns a namespace's store, and where a request's chunks come from on a miss. A request never mixes
// kinds of chunks.
func (s *Server) backingOf(ns *kvdv1.NamespaceInfo, req *kvdv1.FetchRequest) (*store, backingStore, error) {
	if ns.GetEvict() {
		st := s.evictableStore(ns)
		return st, evictableChunks{st}, nil
	}
	st, err := s.store(ns)
	if err != nil {
		return nil, nil, err
	}
	if wanted := req.GetChunks(); len(wanted) > 0 && len(wanted[0].GetBlobId()) > 0 {
		return st, writeBackChunks{store: st, pieces: s.pieces}, nil
	}
	return st, st, nil
}

// expectMisses prepares memory for cache misses that total size bytes: the slots into which they are read,
// beside those of other waiting requests, and their place in the cache. It faults in the pages, so that this
// cost overlaps with the wait for the origin. Only nodes that prefault their arena have done that at startup.
// Call done when the misses have been answered.
func (st *store) expectMisses(memory *arena.Namespace, size int) (done func()) {
	awaited := int(st.awaitedBytes.Add(int64(size)))
	memory.PrepareSlots(awaited)
	memory.PrepareObjects(awaited-size, size)
	return func() { st.awaitedBytes.Add(-int64(size)) }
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
		c.random = req.GetRandom()
		if !identify(c, wanted) {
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
		switch req.GetMode() {
		case kvdv1.FetchRequest_MODE_LOCATE, kvdv1.FetchRequest_MODE_RELEASE:
		default:
			size += layout.FetchSize(c.size, c.skip, c.length)
		}
		chunks[i] = c
	}
	if size > layout.MaxFetchBytes {
		return nil, 0, rpcerr.Invalid("chunk fetch request for %d bytes exceeds the limit of %d", size, layout.MaxFetchBytes)
	}
	return chunks, size, nil
}
