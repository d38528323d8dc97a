package admin

import (
	"context"
	"errors"
	"fmt"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// NodeShards holds a node's replicas or the error that prevented fetching them.
type NodeShards struct {
	NodeID   uint64                // zero if unknown
	Replicas []*kvdv1.ShardReplica // sorted by shard; nil if Err is set
	Err      error
}

// Shards returns each node's replicas of the given shards, or of all shards if none is given. It
// reports errors as [Client.Status] does.
func (a *Client) Shards(ctx context.Context, shards ...uint32) ([]NodeShards, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	nodes, err := a.Status(ctx)
	if err != nil {
		return nil, fmt.Errorf("list shards: %w", err)
	}
	list := make([]NodeShards, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		list[i] = NodeShards{NodeID: n.NodeID, Err: n.Err}
		if n.Err != nil {
			continue
		}
		wg.Go(func() {
			list[i].Err = a.call(ctx, n.Address, func(ctx context.Context, r *conn.Remote) error {
				resp, err := r.Operator.Shards(ctx, &kvdv1.ShardsRequest{Shards: shards})
				list[i].Replicas = resp.GetReplicas()
				return conn.FromRPC(r.Addr, err)
			})
		})
	}
	wg.Wait()
	var failed []error
	for _, n := range list {
		if n.Err != nil {
			failed = append(failed, n.Err)
		}
	}
	if len(failed) == len(list) {
		return list, fmt.Errorf("list shards: %w", retriesExhausted(ctx, failed))
	}
	return list, nil
}

// TransferLeader transfers a shard's leadership to toNode, retrying until ctx is done. Shard 0 is
// the meta group. It returns [kvd.ErrConflict] if the node is not a voter of the shard and
// [kvd.ErrUnavailable] if the node did not take over in time.
func (a *Client) TransferLeader(ctx context.Context, shard uint32, toNode uint64) error {
	var notReady error // the leader's latest reason for not transferring
	err := a.callOnce(ctx, "transfer leader", shard, a.cfg.ConnectTimeout, func(
		ctx context.Context, r *conn.Remote,
	) error {
		_, err := r.Cluster.TransferLeader(ctx, &kvdv1.TransferLeaderRequest{Shard: shard, ToNode: toNode})
		err = conn.FromRPC(r.Addr, err)
		if conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_NOT_READY {
			notReady = err
		}
		return err
	})
	if errors.Is(err, kvd.ErrUnavailable) && notReady != nil {
		return fmt.Errorf("transfer leader: %w", notReady)
	}
	return asConflict(err)
}
