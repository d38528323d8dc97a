package client

import (
	"context"
	"fmt"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// NodeShards holds a node's replicas or the error that prevented fetching them.
type NodeShards struct {
	NodeID   uint64 // zero if unknown
	Address  string
	Replicas []*kvdv1.ShardReplica // sorted by shard; nil if Err is set
	Err      error
}

// Shards returns each node's replicas of the given shards, or of all shards if none is given. It
// reports errors as [Client.Status] does.
func (a *Admin) Shards(ctx context.Context, shards ...uint32) ([]NodeShards, error) {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	nodes, err := a.Status(ctx)
	if err != nil {
		return nil, fmt.Errorf("list shards: %w", err)
	}
	list := make([]NodeShards, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		list[i] = NodeShards{NodeID: n.NodeID, Address: n.Address, Err: n.Err}
		if n.Err != nil {
			continue
		}
		wg.Go(func() {
			list[i].Err = a.call(ctx, n.Address, func(ctx context.Context, r *remote) error {
				resp, err := kvdv1.NewOperatorClient(r.cc).Shards(ctx, &kvdv1.ShardsRequest{Shards: shards})
				list[i].Replicas = resp.GetReplicas()
				return rpcFailed(r.addr, err)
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
