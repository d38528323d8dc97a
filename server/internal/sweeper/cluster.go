package sweeper

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/kv"
	"github.com/kvd-io/kvd/server/internal/lifecycle"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/proposal"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
)

const requestTimeout = 2 * time.Second

// RaftCluster implements Cluster with a node's replicas and its connections to other nodes.
type RaftCluster struct {
	Self     uint64
	Replicas kv.Replicas
	KV       *kv.Service
	Shards   *meta.ShardMap
	Dial     func(raft.NodeID) (grpc.ClientConnInterface, error)
	Life     *lifecycle.State
	Clock    clock.Clock
}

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

// Propose implements Cluster. It proceeds even when disk space is low, because sweeping frees
// space.
func (c RaftCluster) Propose(ctx context.Context, shard uint32, op *kvdv1.SweepOp) error {
	r := c.Replicas.Get(shard)
	if r == nil {
		return rpcerr.NoReplica(shard)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, _, err := proposal.Submit(ctx, c.Life, shard, r.Raft, &kvdv1.Command{
		LeaderUnixMs: c.Clock.Now().UnixMilli(), Format: fsm.UploadFormat, Op: &kvdv1.Command_Sweep{Sweep: op},
	})
	return err
}

// FindReleased implements Cluster. It asks this node, then the shard's voters, and any leader that one of
// them names, because the shard map may lag behind a move.
func (c RaftCluster) FindReleased(ctx context.Context, uploads *kvdv1.UploadSet) (released *kvdv1.ReleasedUploads, err error) {
	pending := append([]uint64{c.Self}, c.Shards.Observed(uploads.GetShard()).GetVoters()...)
	asked := map[uint64]bool{}
	for len(pending) > 0 {
		node := pending[0]
		pending = pending[1:]
		if asked[node] {
			continue
		}
		asked[node] = true
		released, err = c.findAt(ctx, node, uploads)
		if err == nil {
			break
		}
		if leader := rpcerr.DetailOf(err).GetLeaderNode(); leader != 0 {
			pending = slices.Insert(pending, 0, leader)
		}
	}
	return released, err
}

func (c RaftCluster) findAt(ctx context.Context, node uint64, uploads *kvdv1.UploadSet) (*kvdv1.ReleasedUploads, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if node == c.Self {
		return c.KV.FindReleased(ctx, uploads)
	}
	cc, err := c.Dial(raft.NodeID(node))
	if err != nil {
		return nil, err
	}
	return kvdv1.NewUploadsClient(cc).FindReleased(ctx, uploads)
}
