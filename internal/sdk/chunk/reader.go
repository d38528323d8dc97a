package chunk

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minRequests is the number of requests that one call keeps in flight in a small cluster.
	minRequests = 8
	// waitingFactor is how many times more it keeps in flight, at least, while they wait for the origin.
	waitingFactor = 8
	// batchBytes limits the total fetchSize of the parts in one request to a node, unless they are one run.
	batchBytes = layout.MaxFetchBytes / 2
	// maxMissedLookups is the number of consecutive batches of cached chunks that must need more than
	// a node's memory before the client stops searching the index itself. The node then does it for
	// the same request.
	maxMissedLookups = 8
)

// Range is a request for len(Dst) bytes of a value, starting at Offset. They must all be within
// the value.
type Range struct {
	Key      []byte // of the value
	Manifest *layout.Manifest
	Offset   int64
	Dst      []byte
	// Checksum, unless it is zero, is the XXH3 hash of the requested bytes. It lets a one-sided READ
	// fetch only those, instead of the whole blocks that the chunk's own checksums cover.
	Checksum uint64
	// ReadAhead lets other requests to the origin go first.
	ReadAhead bool
	// Scan means that the range is part of a long sequential read.
	Scan bool
	// Random means that the rest of the range's chunks is unlikely to be read soon, so a miss need not
	// load it.
	Random bool
	// Lazy allows the read to end once the node on this host has the bytes in shared memory; see Left.
	Lazy bool
	// Again means that a Lazy read of the range has been counted in the statistics.
	Again bool

	// Err is the outcome. It matches kvd.ErrChanged if a chunk no longer exists. After an error,
	// the contents of Dst are undefined.
	Err error
	// Resident reports whether one-sided READs found the whole range in memory, and Cold whether any
	// of it came from the origin.
	Resident, Cold bool
	// Local reports whether the whole range was copied from shared memory, without waiting for a node.
	Local bool
	// Left reports whether a Lazy read has left bytes in shared memory, so that Dst is incomplete.
	Left bool
}

// Reader reads the chunks of one namespace. It is safe for concurrent use.
type Reader struct {
	cluster  *session.Cluster
	revision string // see At
	count    *counters
	onOutage owner.OnOutage

	missedLookups *atomic.Int64 // see maxMissedLookups
	coldThrough   *atomic.Bool  // the latest miss of the host's node went to the origin
}

// NewReader returns a Reader for the cluster's namespace.
func NewReader(cluster *session.Cluster) *Reader {
	return &Reader{
		cluster:       cluster,
		count:         &counters{},
		missedLookups: &atomic.Int64{},
		coldThrough:   &atomic.Bool{},
	}
}

// At returns a Reader that shares r's state, and tells nodes that it reads the revision with an ID.
func (r *Reader) At(revision string) *Reader {
	view := *r
	view.revision = revision
	return &view
}

// OnOutage returns a Reader that reacts in the given way to an outage of the origin. The default is to wait.
func (r *Reader) OnOutage(action owner.OnOutage) *Reader {
	view := *r
	view.onOutage = action
	return &view
}

// Read fills the ranges in parallel and sets their outcomes. It transfers only the blocks that they
// overlap, and writes nothing to their destinations after it returns.
func (r *Reader) Read(ctx context.Context, ranges []Range) {
	pooled := partPool.Get(len(ranges))
	defer partPool.Put(pooled)
	parts := *pooled
	for i := range ranges {
		rg := &ranges[i]
		dst := rg.Dst
		for span := range rg.Manifest.Spans(rg.Offset, int64(len(dst))) {
			parts = append(parts, part{
				Span:      span,
				request:   i,
				valueKey:  rg.Key,
				manifest:  rg.Manifest,
				dst:       dst[:span.Length],
				ahead:     rg.ReadAhead,
				random:    rg.Random,
				shareable: rg.shareable(),
				lazy:      rg.Lazy,
				again:     rg.Again,
			})
			if span.Length == len(rg.Dst) {
				parts[len(parts)-1].checksum = rg.Checksum
			}
			dst = dst[span.Length:]
		}
		rg.Err = nil
		rg.Resident = true
		rg.Local = true
		rg.Cold = false
		rg.Left = false
	}
	*pooled = parts
	maxBytes := batchBytes
	if r.missedLookups.Load() >= maxMissedLookups {
		// Smaller batches copy resident chunks in parallel. For the others, each costs a request.
		maxBytes = layout.MaxFetchBytes
	}
	r.callNodes(ctx, parts, maxBytes, r.readFrom)
	for i := range parts {
		p := &parts[i]
		rg := &ranges[p.request]
		if rg.Err == nil {
			rg.Err = p.Err
		}
		rg.Resident = rg.Resident && p.resident
		rg.Local = rg.Local && p.local
		rg.Left = rg.Left || p.left
		rg.Cold = rg.Cold || p.tier == kvdv1.Tier_TIER_ORIGIN
	}
}

// readFrom is a nodeCall. It reads what it finds in the node's memory, and asks for the addresses of
// the rest. Whatever goes wrong with those, it asks once more, for the data itself.
func (r *Reader) readFrom(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
	mode := kvdv1.FetchRequest_MODE_READ_REPLICATED
	skipLookup := false
	if parts[0].cached() {
		mode = kvdv1.FetchRequest_MODE_READ
		skipLookup = r.missedLookups.Load() >= maxMissedLookups
	}
	if parts[0].onlyIfHeld {
		mode = kvdv1.FetchRequest_MODE_READ_CACHED
	}
	if parts[0].readsThrough() {
		mode = kvdv1.FetchRequest_MODE_READ_THROUGH
		last := parts[len(parts)-1]
		defer func() { r.noteThrough(last.tier) }()
	}
	s := n.Live()
	if readable(s) && ctx.Err() == nil && (s.Sync || !skipLookup) {
		r.readResident(ctx, s, parts)
		parts = slices.DeleteFunc(parts, (*part).succeeded)
	}
	unread := parts
	if worthStaging(s, parts) {
		unread = r.fetch(ctx, n, s, mode, parts, waiting)
		r.readResident(ctx, s, appendLate(nil, unread))
		unread = slices.DeleteFunc(unread, (*part).succeeded)
		r.count.stagingFailures.Add(uint64(len(unread)))
	}
	r.fetchInline(ctx, n, mode, unread, waiting)

	if slices.ContainsFunc(parts, func(p *part) bool { return p.cached() && p.tier != kvdv1.Tier_TIER_MEMORY }) {
		r.missedLookups.Add(1)
	} else if r.missedLookups.Load() != 0 { // most calls change nothing and must not contend for the cache line
		r.missedLookups.Store(0)
	}
}

// Parallelism returns the number of requests that keeps all nodes busy.
func (r *Reader) Parallelism() int { return max(minRequests, 2*len(r.cluster.Members.All())) }

// coldParallelism returns the number of requests that one call keeps in flight while they wait for the origin.
func (r *Reader) coldParallelism() int {
	return max(waitingFactor*r.Parallelism(), r.cluster.Config().Machine.Requests())
}

// partPool exists because parts are large: allocating them takes several percent of an epoch over
// shared memory.
var partPool syncutil.SlicePool[part]

// A part is the share of a request that lies in one chunk.
type part struct {
	layout.Span
	request   int // position in the caller's slice
	valueKey  []byte
	manifest  *layout.Manifest
	dst       []byte // nil if the request moves no data
	checksum  uint64 // see Range.Checksum; zero if the range has several parts
	ahead     bool   // see Range.ReadAhead
	random    bool   // see Range.Random
	shareable bool   // see Range.shareable
	lazy      bool   // see Range.Lazy
	again     bool   // see Range.Again

	key       []byte // of the chunk
	cacheKey  layout.CacheKey
	hash      layout.KeyHash
	placement layout.KeyHash // ranks the nodes
	shard     uint32         // whose index holds the key; layout.LocalShard if the chunk is cached
	through   *session.Node  // the host's node, if that is asked before the owners
	shared    bool           // the part is shareable, and there are nodes on this host and on others
	refusals  int            // how often that node was overloaded
	// onlyIfHeld keeps the node from looking elsewhere; see readHeld.
	onlyIfHeld bool
	lookup

	tier     kvdv1.Tier // where the chunk was found; unspecified until the read succeeds
	resident bool       // one-sided READs found the chunk in memory
	local    bool       // see Range.Local
	left     bool       // see Range.Left
	owner.State
}

func (p *part) succeeded() bool { return p.tier != kvdv1.Tier_TIER_UNSPECIFIED }

// fetchSize returns what a part counts toward the size of a request.
func (p *part) fetchSize() int {
	if p.dst == nil {
		return p.ChunkLen
	}
	return layout.FetchSize(p.ChunkLen, p.Offset, p.Length)
}

// hasOwners reports whether a value's chunks are read like cached ones, rather than from replicas.
func hasOwners(m *layout.Manifest) bool { return m.Cached() || m.ID.InPieces() }

// cached reports whether a part has an owner, which gets it from an origin or from the holders of a piece.
func (p *part) cached() bool { return p.shard == layout.LocalShard }

// inParallel calls f for every item, r.Parallelism at a time. A call that reports that it is waiting
// for the origin lets another start, so the number in flight grows with the origin's latency. It must
// do so on its own goroutine.
//
// If the items do not all start at once, it begins at a random one, or where the other clients of
// the node through, if that is not nil, begin. Otherwise the ranks of a job that load the same checkpoint
// would all ask the same few nodes at any moment.
func inParallel[T any](r *Reader, items []T, through *session.Node, f func(item T, waiting func())) {
	if len(items) == 1 {
		f(items[0], func() {})
		return
	}
	workers := min(r.Parallelism(), len(items))
	first := 0
	if workers < len(items) {
		start := r.cluster.Config().Jitter(0)
		if through != nil {
			start = startOf(through)
		}
		first = int(start * float64(len(items)))
	}
	var started, spare atomic.Int64
	spare.Store(int64(r.coldParallelism() - workers))
	var wg sync.WaitGroup
	var work func()
	work = func() {
		replaced := false
		waiting := func() {
			if replaced {
				return
			}
			replaced = spare.Add(-1) >= 0
			if replaced {
				wg.Go(work)
			} else {
				spare.Add(1)
			}
		}
		for !replaced {
			i := int(started.Add(1)) - 1
			if i >= len(items) {
				return
			}
			f(items[(first+i)%len(items)], waiting)
		}
		spare.Add(1)
	}
	for range workers - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}
