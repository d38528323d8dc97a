package controller

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

const (
	// forgetAfter is how long a cache node may be silent. It can be short, because clients have long
	// since failed over to the owners that remain, and a node that returns gets its chunks back.
	forgetAfter     = time.Minute
	cleanupInterval = time.Second
)

// runJanitor takes the cache nodes that are silent or decommissioned off the member list.
func (c *Controller) runCacheNodeCleanup(ctx context.Context) {
	ticker := c.cfg.Clock.NewTicker(cleanupInterval)
	defer ticker.Stop()
	var silences map[uint64]time.Duration
	for {
		select {
		case <-ticker.C():
		case <-ctx.Done():
			return
		}
		if !c.metaStatus().Leading {
			silences = nil
			continue
		}
		silences = c.measureSilences(silences)
		shards := sync.OnceValue(func() *view { return c.view(c.poll(ctx)) })
		for _, node := range c.cfg.Registry.Nodes() {
			if silence, ok := silences[node.GetNodeId()]; ok {
				c.removeIfDue(ctx, node, silence, shards)
			}
		}
	}
}

// measureSilences returns how long each cache node has been silent, given the result of the previous
// round. It counts rounds, so that neither a pause of this process nor the time before it led is held
// against a node.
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

// dismissIfDue removes a cache node that an operator has decommissioned, and forgets one that has been
// silent for too long. Both wait until repair has moved its pieces, unless the node seems gone for good.
func (c *Controller) removeIfDue(
	ctx context.Context, node *kvdv1.NodeRecord, silence time.Duration, shards func() *view,
) {
	var op *kvdv1.NodeOp
	var message string
	switch id := node.GetNodeId(); {
	case node.GetState() == meta.Decommissioning && (silence > health.DeadAfter || shards().hasNoCopies(id)):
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
	if _, err := c.cfg.Meta.ProposeNode(ctx, op); err == nil { // otherwise the next round retries
		c.cfg.Logger.Info(message, "member", node.GetNodeId(), "address", node.GetAddress())
	}
}
