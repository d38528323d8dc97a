package chunk

import (
	"context"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// minRequests is the number of requests that one call keeps in flight in a small cluster.
	minRequests = 8
	// batchBytes limits the total size of the chunks in one request to a node.
	batchBytes = layout.MaxFetchBytes / 2
)

// Range is a request for len(Dst) bytes of a value, starting at Offset. They must all be within
// the value.
type Range struct {
	Key      []byte // of the value
	Manifest *layout.Manifest
	Offset   int64
	Dst      []byte

	// Err is the outcome. It matches conn.ErrChanged if a chunk no longer exists. After an error,
	// the contents of Dst are undefined.
	Err error
	// OneSided reports whether one-sided READs served the whole range.
	OneSided bool
}

// Reader reads the chunks of one namespace. It is safe for concurrent use.
type Reader struct {
	cluster *session.Cluster
	count   counters
}

// NewReader returns a Reader for the cluster's namespace.
func NewReader(cluster *session.Cluster) *Reader { return &Reader{cluster: cluster} }

// Read fills the ranges in parallel and sets their outcomes. It transfers only the blocks that they
// overlap, and writes nothing to their destinations after it returns. Either all or none of
// the ranges must be of origin objects.
func (r *Reader) Read(ctx context.Context, ranges []Range) {
	parts := make([]part, 0, len(ranges))
	for i := range ranges {
		rg := &ranges[i]
		dst := rg.Dst
		for span := range rg.Manifest.Spans(rg.Offset, int64(len(dst))) {
			parts = append(parts, part{Span: span, request: i, valueKey: rg.Key, manifest: rg.Manifest, dst: dst[:span.Length]})
			dst = dst[span.Length:]
		}
		rg.Err = nil
		rg.OneSided = true
	}
	if len(ranges) > 0 && ranges[0].Manifest.Cached() {
		r.fetchCached(ctx, kvdv1.FetchRequest_MODE_READ, parts)
	} else {
		r.readReplicated(ctx, parts)
	}
	for i := range parts {
		p := &parts[i]
		rg := &ranges[p.request]
		if rg.Err == nil {
			rg.Err = p.err
		}
		rg.OneSided = rg.OneSided && p.oneSided
	}
}

// Parallelism returns the number of requests that keeps all nodes busy.
func (r *Reader) Parallelism() int { return max(minRequests, 2*len(r.cluster.Nodes())) }

// A part is the share of a request that lies in one chunk.
type part struct {
	layout.Span
	request  int // position in the caller's slice
	valueKey []byte
	manifest *layout.Manifest
	dst      []byte // nil if the request moves no data

	key       []byte // of the chunk
	cacheKey  layout.CacheKey
	hash      layout.KeyHash
	placement layout.KeyHash // chooses the owner of a cached chunk
	shard     uint32         // whose index holds the key
	lookup

	tier     kvdv1.Tier // where the chunk was found; unspecified until the read succeeds
	owner    uint64     // ID of the node that answered a Fetch
	oneSided bool
	err      error
}

func (p *part) succeeded() bool { return p.tier != kvdv1.Tier_TIER_UNSPECIFIED }

// A batch holds parts that are read from one node with one request.
type batch[Node any] struct {
	node  Node
	parts []*part
	bytes int
}

// makeBatches groups parts by the node that nodeOf returns. The chunks of a batch add up to at most
// maxBytes, unless there is only one.
func makeBatches[Node comparable](parts []*part, maxBytes int, nodeOf func(*part) Node) []*batch[Node] {
	var batches []*batch[Node]
	open := map[Node]*batch[Node]{}
	for _, p := range parts {
		node := nodeOf(p)
		b := open[node]
		if b == nil || len(b.parts) == layout.MaxCacheBatch || p.ChunkLen > maxBytes-b.bytes {
			b = &batch[Node]{node: node}
			open[node] = b
			batches = append(batches, b)
		}
		b.parts = append(b.parts, p)
		b.bytes += p.ChunkLen
	}
	return batches
}

// inParallel calls f for every item, on up to r.Parallelism goroutines including the caller's.
//
// If the items do not all start at once, it begins at a random one. Otherwise the ranks of a job
// that load the same checkpoint would all ask the same few nodes at any moment.
func inParallel[T any](r *Reader, items []T, f func(T)) {
	if len(items) == 1 {
		f(items[0])
		return
	}
	workers := min(r.Parallelism(), len(items))
	first := 0
	if workers < len(items) {
		first = int(r.cluster.Config().Jitter(0) * float64(len(items)))
	}
	var started atomic.Int64
	work := func() {
		for i := int(started.Add(1)); i <= len(items); i = int(started.Add(1)) {
			f(items[(first+i-1)%len(items)])
		}
	}
	var wg sync.WaitGroup
	for range workers - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}
