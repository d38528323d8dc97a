package client

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// chunkBatchBytes limits the total size of the chunks in one request to a node.
const chunkBatchBytes = layout.MaxFetchBytes / 2

// chunkRead is a request for one chunk of an origin object.
type chunkRead struct {
	v     *chunked
	index int64
	skip  int    // offset of dst within the chunk
	dst   []byte // nil if the fetch mode returns no data
	item  int    // identifies the object to the caller of fetchChunks

	key    layout.CacheKey
	hash   layout.KeyHash
	bucket uint32       // next index bucket that the one-sided lookup reads
	place  layout.Place // chunk's address, as found by the one-sided lookup
	raw    []byte       // result of the latest READ

	owner *session.Node
	tier  kvdv1.Tier // where the chunk was found; unspecified until the read succeeds
	err   error
}

func (r *chunkRead) size() int { return r.v.m.ChunkLen(r.index) }

func (r *chunkRead) succeeded() bool { return r.tier != kvdv1.Tier_TIER_UNSPECIFIED }

// fetchChunks executes the reads and records in each one its error or the cache tier that served
// it. A chunk is requested from its owner, the node chosen by OwnerOf. If that node fails, the next
// best node is tried.
func (c *Client) fetchChunks(ctx context.Context, mode kvdv1.FetchRequest_Mode, reads []chunkRead) {
	pending := make([]*chunkRead, len(reads))
	for i := range reads {
		r := &reads[i]
		r.key = layout.MakeCacheKey(r.v.m.ID, r.index)
		r.hash, pending[i] = layout.HashKey(c.cluster.Namespace().Seed, r.key[:]), r
	}
	for retry := (session.CacheRetry{Cluster: c.cluster}); len(pending) > 0; {
		c.fetchFromOwners(ctx, mode, pending, nil)
		pending = slices.DeleteFunc(pending, func(r *chunkRead) bool { return r.err == nil || !c.cluster.NodeFailed(r.err) })
		if len(pending) == 0 {
			return
		}
		if err := retry.Wait(ctx, "get", len(pending), pending[0].err); err != nil {
			for _, r := range pending {
				r.err = err
			}
			return
		}
	}
}

// chunkBatch holds reads whose chunks are cached by the same node.
type chunkBatch struct {
	reads []*chunkRead
	bytes int
}

// fetchFromOwners makes one attempt at each read, on the node responsible for caching its chunk.
// The except parameter, if not nil, is a node that must not be chosen.
func (c *Client) fetchFromOwners(ctx context.Context, mode kvdv1.FetchRequest_Mode, reads []*chunkRead, except *session.Node) {
	nodes := c.cluster.Owners(ctx)
	var batches []*chunkBatch
	open := map[*session.Node]*chunkBatch{}
	for _, r := range reads {
		r.owner = session.OwnerOf(nodes, r.hash, except)
		b := open[r.owner]
		if b == nil || len(b.reads) == layout.MaxCacheBatch ||
			b.bytes+r.size() > chunkBatchBytes && mode != kvdv1.FetchRequest_MODE_LOCATE {
			b = &chunkBatch{}
			open[r.owner], batches = b, append(batches, b)
		}
		b.reads, b.bytes = append(b.reads, r), b.bytes+r.size()
	}
	var g errgroup.Group
	g.SetLimit(max(readWindow, 2*len(nodes)))
	for _, b := range batches[1:] {
		g.Go(func() error {
			c.fetchBatch(ctx, mode, b.reads)
			return nil
		})
	}
	c.fetchBatch(ctx, mode, batches[0].reads)
	_ = g.Wait() // errors are reported per read
}

// fetchBatch uses one-sided READs for the chunks that are in the node's memory, and requests the
// others over gRPC. It modifies the reads slice.
func (c *Client) fetchBatch(ctx context.Context, mode kvdv1.FetchRequest_Mode, reads []*chunkRead) {
	n := reads[0].owner
	if mode != kvdv1.FetchRequest_MODE_READ || n == nil {
		c.requestChunks(ctx, mode, reads, nil)
		return
	}
	for first := true; ; first = false {
		var tableID *uint64
		if s := n.Live(); s != nil && s.Conn != nil && !s.Stalled() && ctx.Err() == nil {
			table := s.ChunkTable.Load()
			c.readResident(ctx, s, table, reads)
			if reads = slices.DeleteFunc(reads, (*chunkRead).succeeded); len(reads) == 0 {
				return
			}
			if first { // let the node check that the client's index table is current
				tableID = new(table.GetTableId())
			}
		}
		if c.requestChunks(ctx, mode, reads, tableID) {
			break
		}
	}
	// The origin could not supply some chunks. If their owner has only just joined or restarted,
	// the previous owner may still have them cached, so ask that node.
	reads = slices.DeleteFunc(reads, func(r *chunkRead) bool { return !errors.Is(r.err, ErrOrigin) && !errors.Is(r.err, ErrChanged) })
	if len(reads) > 0 {
		c.fetchFromOwners(ctx, kvdv1.FetchRequest_MODE_READ_CACHED, reads, n)
	}
}

// requestChunks sends one Fetch request. If tableID is outdated, the node returns the address of
// its current chunk index instead of data. requestChunks then stores that address and returns
// false.
func (c *Client) requestChunks(ctx context.Context, mode kvdv1.FetchRequest_Mode, reads []*chunkRead, tableID *uint64) bool {
	req := &kvdv1.FetchRequest{NamespaceId: c.cluster.Namespace().ID, Mode: mode, TableId: tableID}
	var parts [][]byte
	for _, r := range reads {
		wanted := &kvdv1.FetchRequest_Chunk{Key: r.v.key, Manifest: r.v.m.Encode(), Index: r.index}
		if r.dst != nil {
			wanted.Range = &kvdv1.ByteRange{Offset: uint32(r.skip), Length: uint32(len(r.dst))}
			parts = append(parts, r.dst)
		}
		req.Chunks = append(req.Chunks, wanted)
	}
	n := reads[0].owner
	var resp *kvdv1.FetchResponse
	err := n.CallCache(ctx, func(call *conn.CacheCall) (err error) {
		s := n.Live()
		if resp, err = call.Fetch(req, parts); err == nil && s != nil {
			s.ChunkTable.Store(resp.GetTable())
		}
		return err
	})
	if err == nil && len(resp.GetTiers()) == 0 {
		return false
	}
	for i, r := range reads {
		switch e := resp.GetErrors()[uint32(i)]; {
		case err == nil && e == nil:
			if r.tier, r.err = resp.GetTiers()[i], nil; r.dst != nil {
				c.count.chunks.add(r.tier)
			}
		case mode == kvdv1.FetchRequest_MODE_READ_CACHED: // keep the first attempt's error
		case err != nil:
			r.err = err
		default:
			r.err = conn.FromDetail(n.Addr(), e.GetDetail(), e.GetMessage())
		}
	}
	return true
}
