package chunk

import (
	"context"
	"slices"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma/bufpool"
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

// Read fills the destinations of the ranges in parallel, and returns a result for each. It transfers only
// the blocks that they overlap, and writes nothing to the destinations after it returns.
func (r *Reader) Read(ctx context.Context, ranges []Range) []Result {
	parts := partPool.Get(len(ranges))
	defer partPool.Put(parts)
	*parts = appendParts(*parts, ranges)
	maxBytes := batchBytes
	if r.expectsMisses() {
		// Smaller batches copy resident chunks in parallel. For the others, each costs a request.
		maxBytes = layout.MaxFetchBytes
	}

	pending := r.placeAll(*parts)
	if len(ranges) == 1 && len(pending) == 1 && r.readShared(ctx, pending) {
		return []Result{pending[0].result()}
	}
	r.awaitLeaders(ctx, pending)
	r.chooseThrough(ctx, pending)
	pending = r.readHeld(ctx, pending, maxBytes)
	r.callNodes(ctx, pending, maxBytes, r.readBatch)

	results := make([]Result, len(ranges))
	for i := range *parts {
		p := &(*parts)[i]
		results[p.request] = results[p.request].merge(p.result())
	}
	return results
}

// appendParts divides ranges at the boundaries of their chunks.
func appendParts(parts []part, ranges []Range) []part {
	for i := range ranges {
		rg := &ranges[i]
		access := rg.access
		if len(rg.Dst) >= layout.ChunkSize {
			access = accessScan
		}
		dst := rg.Dst
		for span := range rg.Manifest.Spans(rg.Offset, int64(len(dst))) {
			parts = append(parts, part{
				Span:     span,
				request:  i,
				valueKey: rg.Key,
				manifest: rg.Manifest,
				dst:      dst[:span.Length],
				access:   access,
				purpose:  rg.purpose,
				onMiss:   rg.onMiss,
			})
			if span.Length == len(rg.Dst) {
				parts[len(parts)-1].checksum = rg.Checksum
			}
			dst = dst[span.Length:]
		}
	}
	return parts
}

// noWait is a context that has ended, for steps that must give up instead of waiting.
var noWait = func() context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return ctx
}()

// readShared reports whether it has copied a call's only part from shared memory, as the hit of a small evictable
// value usually can. Ranking the nodes and watching one for a hang would take longer than such a copy. Neither is
// needed, because the part's receipt names its owner, and this attempt never waits.
func (r *Reader) readShared(ctx context.Context, only []*part) bool {
	p := only[0]
	if !p.evictable() || ctx.Err() != nil {
		return false
	}
	n := r.cluster.Members.Node(p.manifest.Receipts[p.Index].Owner)
	if n == nil || n.Health() != nodehealth.Healthy {
		return false
	}
	if s := n.Live(); readable(s) && s.Sync {
		r.readResident(noWait, s, only)
	}
	return p.succeeded()
}

// readBatch is the nodeCall of Read. It chooses the mode, which tells the node where to look on a miss.
func (r *Reader) readBatch(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
	switch last := parts[len(parts)-1]; {
	case last.readsThrough():
		r.readFrom(ctx, n, kvdv1.FetchRequest_MODE_READ_THROUGH, parts, waiting)
		r.noteThrough(last.tier)
	case last.cached():
		r.readFrom(ctx, n, kvdv1.FetchRequest_MODE_READ, parts, waiting)
	default:
		r.readFrom(ctx, n, kvdv1.FetchRequest_MODE_READ_REPLICATED, parts, waiting)
	}
}

// readFrom reads what it finds in a node's memory, and asks for the addresses of the rest. Whatever goes
// wrong with those, it asks once more, for the data itself. It modifies the slice.
func (r *Reader) readFrom(
	ctx context.Context, n *session.Node, mode kvdv1.FetchRequest_Mode, parts []*part, waiting func(),
) {
	if err := n.CheckRDMA(); err != nil {
		for _, p := range parts {
			p.Err = err
		}
		return
	}
	skipLookup := parts[0].cached() && r.expectsMisses()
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
	r.noteMisses(parts)
}

// expectsMisses reports whether searching a node's index is unlikely to be worth a round trip.
func (r *Reader) expectsMisses() bool { return r.missedLookups.Load() >= maxMissedLookups }

// noteMisses records whether the parts of a batch that a node was asked for needed more than its memory.
func (r *Reader) noteMisses(asked []*part) {
	if slices.ContainsFunc(asked, func(p *part) bool { return p.cached() && p.tier != kvdv1.Tier_TIER_MEMORY }) {
		r.missedLookups.Add(1)
	} else if r.missedLookups.Load() != 0 { // most calls change nothing and must not contend for the cache line
		r.missedLookups.Store(0)
	}
}

// Parallelism returns the number of requests that keeps all nodes busy.
func (r *Reader) Parallelism() int { return max(minRequests, 2*len(r.cluster.Members.All())) }

// Buffers returns the pool from which the destinations of reads should come.
func (r *Reader) Buffers() *bufpool.Pool { return r.cluster.Transports.Buffers() }

// coldParallelism returns the number of requests that one call keeps in flight while they wait for the origin.
func (r *Reader) coldParallelism() int {
	return max(waitingFactor*r.Parallelism(), r.cluster.Config().Machine.Requests())
}

// partPool exists because parts are large: allocating them takes several percent of an epoch over
// shared memory.
var partPool syncutil.SlicePool[part]

// A part is the share of a request that lies in one chunk.
type part struct {
	// What to read.
	layout.Span
	request  int // position in the caller's slice
	valueKey []byte
	manifest *layout.Manifest
	dst      []byte // nil if the request moves no data
	checksum uint64 // see Range.Checksum; zero if the range has several parts
	access   access
	purpose  purpose
	onMiss   func() // see Range.onMiss

	// Where it is. Reader.place and Reader.chooseThrough set these.
	key       []byte // of the chunk
	cacheKey  layout.CacheKey
	hash      layout.KeyHash
	placement layout.KeyHash // ranks the nodes
	shard     uint32         // whose index holds the key; layout.LocalShard if the chunk is cached
	through   *session.Node  // the host's node, if that is asked before the owners

	// The attempts so far.
	owner.State
	lookup
	refusals   int  // how often the host's node was overloaded
	unsupplied bool // the latest attempt has failed, and not because of overload

	// The outcome, which is zero until the read succeeds.
	tier     kvdv1.Tier // where the node had the chunk
	source   source
	deferred bool // see Result
}

// complete records that a node has served the part from a tier.
func (p *part) complete(tier kvdv1.Tier) {
	p.tier = tier
	p.source = fromNode
	if tier == kvdv1.Tier_TIER_ORIGIN {
		p.source = fromOrigin
	}
}

func (p *part) result() Result { return Result{Err: p.Err, source: p.source, deferred: p.deferred} }

func (p *part) succeeded() bool { return p.tier != kvdv1.Tier_TIER_UNSPECIFIED }

// fetchSize returns what a part counts toward the size of a request.
func (p *part) fetchSize() int {
	if p.dst == nil {
		return p.ChunkLen
	}
	return layout.FetchSize(p.ChunkLen, p.Offset, p.Length)
}

// hasOwners reports whether a value's chunks are read like cached ones, rather than from replicas.
func hasOwners(m *layout.Manifest) bool { return m.Cached() || m.ID.InPieces() || m.Evictable() }

func (p *part) evictable() bool { return p.manifest != nil && p.manifest.Evictable() }

// cached reports whether a part has an owner, which gets it from an origin or from the holders of a piece.
func (p *part) cached() bool { return p.shard == layout.LocalShard }
