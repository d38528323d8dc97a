package chunks

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

// OwnCopyTimeout is how long a node waits to read its own copy of a piece before it asks the other
// holders.
const OwnCopyTimeout = 2 * time.Second

// WriteBackChunk returns a request for a write-back chunk of the given size in bytes.
func WriteBackChunk(blob layout.ValueID, index int64, size int) *Chunk {
	return &Chunk{Blob: blob, Index: index, Object: origin.Object{Size: int64(size)}}
}

// RankHolders returns the nodes from which to read a write-back chunk, in the order in which to ask
// them. synced has an entry for each holder, which is true if its copy is known to be complete.
// Nodes with complete data come first. The result omits this node and nodes that are not cluster
// members.
func (r *Reader) RankHolders(namespace uint32, c *Chunk, synced map[uint64]bool) (ids []uint64) {
	// Nodes that have the complete data are ranked by a hash that differs for each group of
	// neighboring chunks. A sequential reader therefore spreads its reads over the network links of
	// all those nodes, instead of saturating one link.
	run := r.placement(namespace, string(c.Blob[:]), c.Index)
	nodes := r.Nodes()
	for {
		best := failover.Best(nodes, func(n Node) float64 {
			isSynced, holds := synced[n.ID]
			switch {
			case !holds || n.ID == r.cfg.NodeID || slices.Contains(ids, n.ID):
				return 0
			case isSynced:
				return 1 + run.Score(n.cacheID, 1)
			}
			return 1
		})
		if best.ID == 0 {
			return ids
		}
		ids = append(ids, best.ID)
	}
}

// FromHolder makes one attempt at reading a batch of write-back chunks from another holder. A chunk
// that the node does not have is left with neither data nor an error.
func (r *Reader) FromHolder(ctx context.Context, node uint64, read Read, batch []*Chunk) {
	r.fetch(ctx, node, kvdv1.FetchRequest_MODE_READ_CACHED, read, batch)
}

// Busy reports whether the latest attempt at the chunk failed because the node was overloaded.
func (c *Chunk) Busy() bool { return c.Err != nil && classify(c.Err) == failover.Busy }

// Call sends a request to another node, and ends it if that node hangs.
func (r *Reader) Call(
	ctx context.Context, node uint64, request func(context.Context, grpc.ClientConnInterface) error,
) error {
	return r.call(ctx, node, func(ctx context.Context, conn grpc.ClientConnInterface, _ func()) error {
		return request(ctx, conn)
	})
}

// Connect starts opening the session through which [Reader.ReadMemory] reads a node's memory,
// unless it is open. It does not wait.
func (r *Reader) Connect(node uint64, ns *kvdv1.NamespaceInfo) {
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	r.sessions.get(canceled, node, ns)
}

// Buffers returns the pool whose buffers [Reader.ReadMemory] can fill from a node without a copy. It
// returns nil if any memory does as well.
func (r *Reader) Buffers(ctx context.Context, node uint64, ns *kvdv1.NamespaceInfo) *bufpool.Pool {
	s := r.sessions.get(ctx, node, ns)
	if s == nil {
		return nil
	}
	return s.buffers
}

// ReadMemory executes READs of one region of another node's memory, and returns the name of the
// transport. The caller must verify the data. Nothing is written to the destinations after it
// returns.
func (r *Reader) ReadMemory(
	ctx context.Context, node uint64, ns *kvdv1.NamespaceInfo, reads []rdma.Read,
) (transport string, err error) {
	s := r.sessions.get(ctx, node, ns)
	if s == nil {
		return "", fmt.Errorf("no connection can read the memory of node %d", node)
	}
	return s.transport, s.read(ctx, reads...)
}
