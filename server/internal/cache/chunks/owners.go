package chunks

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	minRetryDelay = 10 * time.Millisecond
	maxRetryDelay = time.Second
)

// A Node is a cluster member to which chunks can be assigned for caching.
type Node struct {
	ID      uint64
	cacheID uint64
	weight  uint64
	health  *nodehealth.Record
}

// Health implements failover.Node.
func (n Node) Health() nodehealth.State { return n.health.State() }

func (n Node) score(placement layout.KeyHash) float64 { return placement.Score(n.cacheID, n.weight) }

// Nodes returns the current members.
func (r *Reader) Nodes() []Node {
	members, _ := r.cfg.Members.Members()
	nodes := make([]Node, len(members))
	for i, m := range members {
		nodes[i] = Node{
			ID:      m.GetNodeId(),
			cacheID: m.GetCacheId(),
			weight:  m.GetCacheWeight(),
			health:  r.cfg.Health.Of(m.GetNodeId()),
		}
	}
	return nodes
}

// A Chunk is a request for one chunk of an origin object or of a large value written to a writable
// namespace. Its outcome is in Err, Tier and Used.
type Chunk struct {
	failover.State[Node]
	Object origin.Object
	// Blob identifies the large value that a client wrote, if the chunk is part of one (see
	// [WriteBackChunk]). It is zero for an origin object.
	Blob  layout.ValueID
	Index int64
	// Receipt is set, along with Blob and Object.Key, for a chunk of an evictable value.
	Receipt layout.Receipt
	// Range is the part of the chunk to read, or nil for all of it.
	Range *kvdv1.ByteRange
	// Tier is where the chunk was found, such as in memory, on disk or in the origin.
	Tier kvdv1.Tier
	// Used reports whether the chunk's data has been passed to Read.Use.
	Used bool
}

func (c *Chunk) evictable() bool { return c.Receipt.Owner != 0 }

// Size returns the length in bytes of the chunk, or of its Range.
func (c *Chunk) Size() int {
	if c.Range != nil {
		return int(c.Range.GetLength())
	}
	if c.Blob.InPieces() || c.evictable() {
		return int(c.Object.Size)
	}
	m := layout.Manifest{Size: c.Object.Size, ChunkSize: layout.ChunkSize}
	return m.ChunkLen(c.Index)
}

func (r *Reader) placement(namespace uint32, key string, index int64) layout.KeyHash {
	return layout.CacheScope{Seed: r.cfg.HashSeed, Namespace: namespace}.Placement([]byte(key), index)
}

func (r *Reader) placementOf(namespace uint32, c *Chunk) layout.KeyHash {
	if c.Blob.InPieces() {
		return layout.PiecePlacement(c.Blob, c.Index)
	}
	return r.placement(namespace, c.Object.Key, c.Index)
}

// Owner returns the ID of a chunk's owner, or zero if there are no nodes.
func (r *Reader) Owner(nodes []Node, namespace uint32, key string, index int64) uint64 {
	return ownerOf(nodes, r.placement(namespace, key, index))
}

func ownerOf(nodes []Node, placement layout.KeyHash) uint64 {
	return failover.Best(nodes, func(n Node) float64 { return n.score(placement) }).ID
}

// CallOwners groups chunks by owner, and calls attempt for each group, concurrently. attempt must
// set the Err of each chunk that fails. CallOwners retries such chunks, if necessary at the next
// node in their rendezvous hashing order, but does not wait for an unavailable origin to recover.
// It returns an error only if ctx is done.
func (r *Reader) CallOwners(
	ctx context.Context, namespace uint32, chunks []*Chunk, attempt func(node uint64, owned []*Chunk),
) error {
	placements := make(map[*Chunk]layout.KeyHash, len(chunks))
	for _, c := range chunks {
		c.State = failover.State[Node]{}
		placements[c] = r.placementOf(namespace, c)
	}
	delays := backoff.Backoff{Min: minRetryDelay, Max: maxRetryDelay}
	call := failover.Call[Node, *Chunk]{
		Nodes:    func(context.Context) []Node { return r.Nodes() },
		Score:    func(c *Chunk, n Node) float64 { return n.score(placements[c]) },
		Send:     func(_ context.Context, chunks []*Chunk) { byNode(chunks, attempt) },
		Classify: classify,
		Wait: func(ctx context.Context, _ int, _ error) error {
			syncutil.Sleep(ctx, delays.Next())
			return ctx.Err()
		},
		FailFast: true,
	}
	return call.Run(ctx, slices.Clone(chunks))
}

// byNode groups chunks by their Node field, and calls attempt for each group, concurrently. If
// attempt panics, byNode panics on the caller's goroutine, where that fails only one request.
func byNode(chunks []*Chunk, attempt func(node uint64, batch []*Chunk)) {
	batches := map[uint64][]*Chunk{}
	for _, c := range chunks {
		batches[c.Node.ID] = append(batches[c.Node.ID], c)
	}
	var group errgroup.Group
	for node, batch := range batches {
		group.Go(func() error {
			return syncutil.Catch(func() error {
				attempt(node, batch)
				return nil
			})
		})
	}
	if panicked := group.Wait(); panicked != nil {
		panic(panicked)
	}
}

// NewRequest returns a request for some chunks of a namespace.
func NewRequest(namespace uint32, mode kvdv1.FetchRequest_Mode, chunks []*Chunk) *kvdv1.FetchRequest {
	req := &kvdv1.FetchRequest{NamespaceId: namespace, Mode: mode}
	for _, c := range chunks {
		wanted := &kvdv1.FetchRequest_Chunk{
			Key:     []byte(c.Object.Key),
			Version: []byte(c.Object.Version),
			Size:    c.Object.Size,
			Index:   c.Index,
			Range:   c.Range,
			Owner:   c.Receipt.Owner,
			Nonce:   c.Receipt.Nonce,
		}
		if c.Blob.InPieces() || c.evictable() {
			wanted.BlobId = c.Blob[:]
		}
		req.Chunks = append(req.Chunks, wanted)
	}
	return req
}

// MaintainAt asks another node to locate, load or drop cached chunks.
func (r *Reader) MaintainAt(
	ctx context.Context, node uint64, req *kvdv1.FetchRequest,
) (resp *kvdv1.FetchResponse, err error) {
	err = r.call(ctx, node, func(ctx context.Context, conn grpc.ClientConnInterface, progress func()) error {
		stream, err := kvdv1.NewCacheClient(conn).Maintain(ctx, req)
		if err == nil {
			resp, err = lastResponse(stream.Recv, progress)
		}
		return err
	})
	return resp, err
}

// Describe asks the owner of an object's first chunk for its size and version. It returns nil if
// this node is the owner, or if the owner fails.
func (r *Reader) Describe(
	ctx context.Context, namespace uint32, key *kvdv1.DescribeRequest_Key,
) *kvdv1.DescribeResponse_Result {
	owner := r.Owner(r.Nodes(), namespace, string(key.GetKey()), 0)
	if owner == r.cfg.NodeID {
		return nil
	}
	req := &kvdv1.DescribeRequest{NamespaceId: namespace, Keys: []*kvdv1.DescribeRequest_Key{key}}
	var resp *kvdv1.DescribeResponse
	err := r.call(ctx, owner, func(ctx context.Context, conn grpc.ClientConnInterface, progress func()) error {
		stream, err := kvdv1.NewCacheClient(conn).Describe(ctx, req)
		if err == nil {
			resp, err = lastResponse(stream.Recv, progress)
		}
		return err
	})
	if err != nil || len(resp.GetResults()) != 1 || resp.GetResults()[0].GetError() != nil {
		return nil
	}
	return resp.GetResults()[0]
}
