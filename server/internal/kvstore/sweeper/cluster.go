package sweeper

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/kvstore/kv"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const requestTimeout = 2 * time.Second

// RaftCluster implements Cluster with a node's replicas and its connections to other nodes.
type RaftCluster struct {
	Replicas    kv.Replicas
	KV          *kv.Shards
	Router      *router.Router
	Life        *lifecycle.State
	Clock       clock.Clock
	ShortOfRoom func() bool
}

// HasReader implements Cluster.
func (c RaftCluster) HasReader(id layout.ValueID) bool { return c.KV.HasReader(id) }

// IsShortOfRoom implements Cluster.
func (c RaftCluster) IsShortOfRoom() bool { return c.ShortOfRoom() }

// Leading implements Cluster.
func (c RaftCluster) Leading() map[uint32]Shard {
	shards := map[uint32]Shard{}
	for _, r := range c.Replicas.All() {
		if r.ServedTerm() != 0 {
			shards[r.Number] = r
		}
	}
	return shards
}

// Propose commits op, a step of garbage collection, to the Raft log of a shard that this node
// leads. It proceeds even when disk space is low, because garbage collection frees space.
func (c RaftCluster) Propose(ctx context.Context, shard uint32, op *kvdv1.SweepOp) error {
	r := c.Replicas.Get(shard)
	if r == nil {
		return rpcerr.NoReplica(shard)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, _, err := proposal.Submit(ctx, c.Life, shard, r.Raft, &kvdv1.Command{
		LeaderUnixMs: c.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Sweep{Sweep: op},
	})
	return err
}

// FindReleased implements Cluster.
func (c RaftCluster) FindReleased(ctx context.Context, blobs *kvdv1.BlobSet) (*kvdv1.ReleasedBlobs, error) {
	route := router.Route{Shard: blobs.GetShard(), Timeout: requestTimeout}
	return router.Call(ctx, c.Router, route, kvdv1.Blobs_FindReleased_FullMethodName, blobs, c.KV.FindReleased)
}
