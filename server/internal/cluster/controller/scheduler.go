package controller

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/placement"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
)

// The scheduler runs at the shorter interval while changes are in flight, and at the longer one
// when the cluster is idle.
const (
	busyInterval = 300 * time.Millisecond
	idleInterval = 2 * time.Second
)

func (c *Controller) runScheduler(ctx context.Context) {
	log := logutil.RateLimited(c.cfg.Logger)
	timer := c.cfg.Clock.NewTimer(busyInterval)
	defer timer.Stop()
	for {
		select {
		case <-timer.C():
		case <-c.reschedule:
		case <-ctx.Done():
			return
		}
		interval := busyInterval
		if c.metaStatus().Leading {
			busy, err := c.scheduleOnce(ctx)
			// If this node has lost the leadership, the new leader schedules the moves.
			if err != nil && ctx.Err() == nil && c.metaStatus().Leading {
				log.Warn("failed to schedule replica and leader moves; will retry", "err", err)
			}
			if !busy {
				interval = idleInterval
			}
		} else {
			c.lastPoll.Store(nil)
			c.rebalances.Store(0)
			c.problems = nil
		}
		timer.Reset(interval)
	}
}

// LastRound returns when the scheduler last ran, or zero if this node does not lead the meta group.
func (c *Controller) LastRound() time.Time {
	if p := c.lastPoll.Load(); p != nil {
		return p.at
	}
	return time.Time{}
}

// scheduleOnce polls the nodes, starts any necessary replica moves and leadership transfers, and
// reports whether changes are in flight.
func (c *Controller) scheduleOnce(ctx context.Context) (busy bool, err error) {
	requests := c.rebalances.Load()
	balance := !c.cfg.DisableBalancing || requests > 0
	p := c.poll(ctx)
	c.lastPoll.Store(p)

	v := c.view(p)
	d := v.schedule(balance)
	if !slices.Equal(c.problems, d.problems) {
		c.problems = d.problems
		for _, problem := range d.problems {
			c.cfg.Logger.Warn("cannot satisfy replica placement", "problem", problem)
		}
	}
	// If there is nothing to do, return before confirming leadership with a quorum, which would
	// wake the idle (quiesced) meta group each time the scheduler runs.
	if d.empty() && len(v.removable(c.metaStatus().Conf)) == 0 {
		busy = len(v.movingShards()) > 0 || len(v.catchingUp()) > 0
		if !busy {
			c.rebalances.Add(-requests)
		}
		return busy, nil
	}

	step, cancel := context.WithTimeout(ctx, meta.Timeout)
	defer cancel()
	if err := c.cfg.Meta.Barrier(step); err != nil {
		return false, err
	}
	d = c.view(p).schedule(balance)
	if err = c.updateShardMap(step, d); err == nil {
		err = c.finishDecommission(step, c.view(p))
	}
	c.transferLeaders(ctx, d.transfers)
	return true, err
}

func (c *Controller) updateShardMap(ctx context.Context, d decision) error {
	if len(d.reports)+len(d.moves) == 0 {
		return nil
	}
	op := &kvdv1.ShardOp{Reports: d.reports}
	for _, m := range d.moves {
		c.cfg.Logger.Info("scheduling replica move", "shard", m.shard, "to", m.nodes, "reason", m.reason)
		op.Placements = append(op.Placements, &kvdv1.DesiredPlacement{Shard: m.shard, Nodes: m.nodes})
	}
	cmd := &kvdv1.Command{LeaderUnixMs: c.cfg.Clock.Now().UnixMilli(), Op: &kvdv1.Command_Shard{Shard: op}}
	_, _, err := proposal.Submit(ctx, c.cfg.Life, 0, c.cfg.Meta.Group, cmd)
	return err
}

func (c *Controller) finishDecommission(ctx context.Context, v *view) error {
	for _, id := range v.removable(c.metaStatus().Conf) {
		if _, err := c.cfg.Meta.ProposeNode(ctx, meta.StateChange(id, meta.Removed)); err != nil {
			return err
		}
		c.cfg.Logger.Info("removed decommissioned node", "member", id)
	}
	return nil
}

// transferLeaders requests the given leadership transfers. It ignores errors, because the
// scheduler's next run plans a failed transfer again.
func (c *Controller) transferLeaders(ctx context.Context, transfers []placement.Transfer) {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(ctx, meta.ForwardedKey, "1"), meta.Timeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, t := range transfers {
		wg.Go(func() {
			req := &kvdv1.TransferLeaderRequest{Shard: t.Shard, ToNode: t.To}
			if t.From == c.cfg.Members.NodeID() {
				_, _ = c.TransferLeader(ctx, req)
			} else {
				conn := c.cfg.Dialer.ConnTo(t.From)
				_, _ = kvdv1.NewClusterClient(conn).TransferLeader(ctx, req)
			}
		})
	}
	wg.Wait()
}
