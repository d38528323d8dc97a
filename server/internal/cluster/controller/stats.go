package controller

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

const (
	statsTimeout = time.Second
	// A free space figure of unlimitedBytes or more means that the node's file system does not
	// report its free space.
	unlimitedBytes = 1 << 60
)

// GetReplicaStats reports this node's replicas and free space to a peer.
func (c *Controller) GetReplicaStats(
	_ context.Context, req *kvdv1.GetReplicaStatsRequest,
) (*kvdv1.GetReplicaStatsResponse, error) {
	if err := c.cfg.Members.CheckPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	return c.localStats(), nil
}

func (c *Controller) localStats() *kvdv1.GetReplicaStatsResponse {
	resp := &kvdv1.GetReplicaStatsResponse{
		Self: c.cfg.Members.Self(),
		// A stopping or damaged node counts as read-only, so that leadership is not transferred back
		// to it.
		ReadOnly: c.cfg.Disk.ReadOnlyReason() != "" || c.cfg.Life.Proposals.Closed() || c.cfg.Life.Damage() != nil,
		LowDisk:  c.cfg.Disk.Low(),
	}
	if c.cfg.Arena.RecordsLeft() == 0 {
		resp.AvailableBytes = new(uint64(0))
	} else if available := c.cfg.Disk.Available(); available < unlimitedBytes {
		resp.AvailableBytes = &available
	}
	resp.Replicas = c.cfg.Replicas.Stats()
	return resp
}

// fetchStats returns the statistics of a node, or nil if the node does not respond or a different
// node responds at its address.
func (c *Controller) fetchStats(ctx context.Context, node *kvdv1.NodeRecord) *kvdv1.GetReplicaStatsResponse {
	id := node.GetNodeId()
	if id == c.cfg.Members.NodeID() {
		return c.localStats()
	}
	conn := c.cfg.Dialer.ConnTo(id)
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	req := &kvdv1.GetReplicaStatsRequest{From: c.cfg.Members.Self(), ToIncarnation: node.GetIncarnation()}
	resp, err := kvdv1.NewPeerClient(conn).GetReplicaStats(ctx, req)
	if err != nil || !c.cfg.Members.IsMember(resp.GetSelf(), id) {
		return nil
	}
	return resp
}

// poll fetches the statistics of all servers concurrently.
func (c *Controller) poll(ctx context.Context) *poll {
	var wg sync.WaitGroup
	var mu sync.Mutex
	all := map[uint64]*kvdv1.GetReplicaStatsResponse{}
	for _, node := range meta.Servers(c.cfg.Registry.Nodes()) {
		if node.GetState() == meta.Removed {
			continue
		}
		wg.Go(func() {
			if stats := c.fetchStats(ctx, node); stats != nil {
				mu.Lock()
				defer mu.Unlock()
				all[node.GetNodeId()] = stats
			}
		})
	}
	wg.Wait()
	return newPoll(c.lastPoll.Load(), c.cfg.Clock.Now(), all)
}
