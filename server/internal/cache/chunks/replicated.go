package chunks

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// replicaTimeout limits a read from a replica whose node answers pings, but whose drive may hang.
const replicaTimeout = 5 * time.Second

// Replicas reads this node's replicas. kv.Shards implements it.
type Replicas interface {
	ShardOf(key []byte) uint32
	ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
}

// ReadImmutable reads a replicated key whose value never changes, such as a chunk or the manifest
// of an index. Any replica that has the value is right, so only a key that seems to be missing
// needs a linearizable read. If no replica answers, it returns REASON_NOT_READY without retrying,
// because the caller or its client may have another source.
func (r *Reader) ReadImmutable(ctx context.Context, namespace uint32, key []byte) (*kvdv1.GetResponse, error) {
	shard := r.cfg.Replicas.ShardOf(key)
	req := &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_STALE}
	answered := false
	var failure error
	for _, node := range r.rankReplicas(shard) {
		stored, err := r.readReplica(ctx, node, req)
		switch {
		case stored.GetFound():
			return stored, nil
		case err == nil, rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_CORRUPT:
			answered = true
		default:
			failure = err
		}
	}
	if !answered {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"shard %d is unavailable: %s", shard, rpcerr.Item(failure).GetMessage())
	}
	req = &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE}
	route := router.Route{Shard: shard}
	return router.Call(ctx, r.cfg.Router, route, kvdv1.Peer_ReadRecord_FullMethodName, req, r.cfg.Replicas.ReadRecord)
}

// rankReplicas returns the nodes to ask for a shard's data: this one, and then the voters, the
// healthiest first.
func (r *Reader) rankReplicas(shard uint32) []uint64 {
	others := slices.Clone(r.cfg.Router.Shards.Voters(shard))
	others = slices.DeleteFunc(others, func(node uint64) bool { return node == r.cfg.NodeID })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	slices.SortStableFunc(others, func(a, b uint64) int {
		return cmp.Compare(r.cfg.Health.Of(a).State(), r.cfg.Health.Of(b).State())
	})
	return slices.Insert(others, 0, r.cfg.NodeID)
}

// readReplica makes one attempt at reading from the replica on a node, which may be this one.
func (r *Reader) readReplica(
	ctx context.Context, node uint64, req *kvdv1.GetRequest,
) (stored *kvdv1.GetResponse, err error) {
	if node == r.cfg.NodeID {
		return r.cfg.Replicas.ReadRecord(ctx, req)
	}
	err = r.Call(ctx, node, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		ctx, cancel := context.WithTimeout(ctx, replicaTimeout)
		defer cancel()
		stored, err = kvdv1.NewPeerClient(conn).ReadRecord(ctx, req)
		return err
	})
	return stored, err
}
