package controller

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
)

const (
	// forgetAfter is how long a cache node that stores no data that awaits upload may be silent
	// before its record is deleted. It can be short, because clients have already failed over to
	// other nodes, and a node that returns caches the same chunks of objects as before.
	forgetAfter     = time.Minute
	cleanupInterval = time.Second
)

// runCacheNodeCleanup takes silent and decommissioned cache nodes off the member list, until ctx is
// done. It acts only while this node leads the meta group.
func (c *Controller) runCacheNodeCleanup(ctx context.Context) {
	var silences map[uint64]time.Duration
	clock.Every(ctx, c.cfg.Clock, cleanupInterval, func() {
		if !c.metaStatus().Leading {
			silences = nil
			return
		}
		silences = c.measureSilences(silences)
		shards := sync.OnceValue(func() *view { return c.view(c.poll(ctx)) })
		for _, node := range c.cfg.Registry.Nodes() {
			if silence, ok := silences[node.GetNodeId()]; ok {
				c.removeIfDue(ctx, node, silence, shards)
			}
		}
	})
}

// measureSilences returns how long each cache node has sent nothing. It is called once per
// cleanupInterval with its previous result, and adds at most that interval to each duration. Time
// during which this process was paused thus does not count, and cannot get healthy nodes removed.
func (c *Controller) measureSilences(previous map[uint64]time.Duration) map[uint64]time.Duration {
	silences := map[uint64]time.Duration{}
	for _, node := range c.cfg.Registry.Nodes() {
		if !meta.IsCache(node) || node.GetState() == meta.Removed {
			continue
		}
		id := node.GetNodeId()
		silences[id] = previous[id] + cleanupInterval
		if since, seen := c.cfg.Members.SinceLastSeen(id); seen {
			silences[id] = min(silences[id], since)
		}
	}
	return silences
}

// removeIfDue marks a decommissioning cache node as removed, or deletes the record of a cache node
// that has been silent for too long. In both cases it first waits until the node's copies of pieces
// have been recreated elsewhere, unless the node has been silent for so long that it is presumed
// dead. The shards function polls the servers, so it is called only when necessary.
func (c *Controller) removeIfDue(
	ctx context.Context, node *kvdv1.NodeRecord, silence time.Duration, shards func() *view,
) {
	var op *kvdv1.NodeOp
	var message string
	switch id := node.GetNodeId(); {
	case node.GetState() == meta.Decommissioning && (silence > peerhealth.DeadAfter || shards().hasNoCopies(id)):
		op = meta.StateChange(id, meta.Removed)
		message = "removed decommissioned node"
	case silence > c.cfg.ReplaceAfter, silence > forgetAfter && shards().copiesOn(id) == 0:
		op = meta.Forget(id)
		message = "forgot a silent cache node"
	default:
		return
	}
	ctx, cancel := context.WithTimeout(ctx, meta.Timeout)
	defer cancel()
	// An error needs no handling, because the next round of cleanup proposes the node's removal
	// again.
	if _, err := c.cfg.Meta.ProposeNode(ctx, op); err == nil {
		c.cfg.Logger.Info(message, "member", node.GetNodeId(), "address", node.GetAddress())
	}
}
