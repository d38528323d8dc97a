package object

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// WriteHistory says what a cluster knows of the past writes under a prefix.
type WriteHistory struct {
	// Written means that the cluster has accepted a change in a directory with such keys.
	Written bool
	// HasState means that the cluster keeps a state, and so knows what its predecessors have lost.
	HasState bool
}

// WriteHistory asks the cluster about the writes under a prefix.
func (ns *Namespace) WriteHistory(ctx context.Context, prefix []byte) (WriteHistory, error) {
	const op = "look for earlier writes"
	if err := ns.destination.requireCluster(); err != nil {
		return WriteHistory{}, fmt.Errorf("%s: %w", op, err)
	}
	var history WriteHistory
	cluster := ns.layers.Cluster
	_, shard := cluster.Namespace().HashKey(layout.WatermarkKey(ns.Info().ID))
	err := cluster.CallLeader(ctx, op, shard, func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.FindWritten(ctx, &kvdv1.FindWrittenRequest{NamespaceId: ns.Info().ID, Prefix: prefix})
		history = WriteHistory{Written: resp.GetFound(), HasState: resp.GetHasState()}
		return err
	})
	return history, err
}
