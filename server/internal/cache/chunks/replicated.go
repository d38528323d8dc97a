package chunks

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// Replicas reads this node's replicas. kv.Shards implements it.
type Replicas interface {
	ShardOf(key []byte) uint32
	ReadRecord(context.Context, *kvdv1.GetRequest) (*kvdv1.GetResponse, error)
}

// ReadImmutable reads a replicated key whose value never changes, such as a chunk or the header
// (manifest) of a listing index. Any replica that has the value is right, so only a key that seems
// to be missing needs a linearizable read.
func (r *Reader) ReadImmutable(ctx context.Context, namespace uint32, key []byte) (*kvdv1.GetResponse, error) {
	route := router.Route{Shard: r.cfg.Replicas.ShardOf(key)}
	read := func(consistency kvdv1.Consistency) (*kvdv1.GetResponse, error) {
		req := &kvdv1.GetRequest{NamespaceId: namespace, Key: key, Consistency: consistency}
		return router.Call(ctx, r.cfg.Router, route, kvdv1.Peer_ReadRecord_FullMethodName, req, r.cfg.Replicas.ReadRecord)
	}
	stored, err := read(kvdv1.Consistency_CONSISTENCY_STALE)
	if err != nil || stored.GetFound() {
		return stored, err
	}
	return read(kvdv1.Consistency_CONSISTENCY_LINEARIZABLE)
}
