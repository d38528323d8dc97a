package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
)

// stopTimeout limits a node's graceful shutdown, which concurrent faults can delay.
const stopTimeout = 40 * time.Second

// cleanShutdownLogs are the messages that mark a graceful shutdown.
var cleanShutdownLogs = []string{"msg=stopped", `msg="stopped while starting"`}

// restart stops a node with SIGTERM and starts it again after the given downtime.
func restart(ctx context.Context, n *env.Node, away time.Duration) error {
	defer n.Claim()()
	from := n.LogSize()
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	err := n.Term(stop)
	cancel()
	if err == nil && !slices.ContainsFunc(cleanShutdownLogs, func(word string) bool { return n.Logged(word, from) }) {
		err = fmt.Errorf("nemesis: node %d did not shut down cleanly", n.ID)
	}
	syncutil.Sleep(ctx, away)
	return errors.Join(err, n.Start())
}

func (r *Runner) rollingRestart(ctx context.Context, e Event, f *history.Fault) error {
	return r.restartEach(ctx, e, f, func(n *env.Node) error { return restart(ctx, n, e.For) }, func(*env.Node) error {
		return nil
	})
}

// upgrade performs a rolling restart that switches each node between the old and new kvd binaries,
// and checks in /proc that the expected binary is running. Successive calls alternate between
// upgrade and downgrade.
func (r *Runner) upgrade(ctx context.Context, e Event, f *history.Fault) error {
	program := ""
	err := r.restartEach(ctx, e, f, func(n *env.Node) error {
		program = n.Switch()
		return restart(ctx, n, e.For)
	}, func(n *env.Node) error {
		runs, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", n.PID()))
		if err != nil {
			return fmt.Errorf("nemesis: read executable path of upgraded node: %w", err)
		}
		if runs != program {
			return fmt.Errorf("nemesis: node %d runs binary %s, want %s", f.Nodes[len(f.Nodes)-1], runs, program)
		}
		return nil
	})
	if err == nil {
		f.Detail += "all nodes switched binaries"
	}
	return err
}

// restartEach restarts the nodes in turn. Each node must catch up and pass the check callback
// before the next one is restarted.
func (r *Runner) restartEach(ctx context.Context, e Event, f *history.Fault, again, check func(*env.Node) error) error {
	f.Nodes, f.Detail = nil, ""
	for _, id := range e.Order {
		n := r.Env.Node(id)
		if !n.InUse() || n.Leaving() {
			continue
		}
		f.Nodes = append(f.Nodes, id)
		if err := again(n); err != nil {
			return err
		}
		took, err := r.awaitCatchUp(ctx, n)
		if err != nil {
			return err
		}
		if err := check(n); err != nil {
			return err
		}
		f.Detail += fmt.Sprintf("node %d had caught up after %.1f s; ", id, took.Seconds())
	}
	f.Seen = len(f.Nodes) > 0
	return nil
}

// awaitCatchUp waits until n's replicas reach the highest indexes applied at the time of the call.
// It returns early if n leaves the cluster.
func (r *Runner) awaitCatchUp(ctx context.Context, n *env.Node) (time.Duration, error) {
	began, member := time.Now(), n.Member()
	goal := map[uint32]uint64{}
	st, err := r.awaitStatus(ctx)
	if err != nil {
		return 0, err
	}
	for _, rep := range st.Replicas {
		goal[rep.Shard] = max(goal[rep.Shard], rep.Applied)
	}
	for {
		st, err := r.Ctl.Status()
		if err == nil {
			has := 0
			for _, rep := range st.Replicas {
				switch {
				case rep.Node != member:
				case rep.Applied < goal[rep.Shard]:
					err = fmt.Errorf("shard %d has applied log index %d, want %d", rep.Shard, rep.Applied, goal[rep.Shard])
				default:
					has++
				}
			}
			if err == nil && has == 0 {
				err = errors.New("node is unreachable")
			}
		}
		took := time.Since(began)
		if err == nil || n.Leaving() || n.Member() != member {
			return took, nil
		}
		if took > moveTimeout || !syncutil.Sleep(ctx, pollInterval) {
			return took, fmt.Errorf("nemesis: node %d did not catch up within %.0f s: %w", n.ID, took.Seconds(), err)
		}
	}
}

// rollingDrain drains, restarts and reactivates each node in turn.
func (r *Runner) rollingDrain(ctx context.Context, e Event, f *history.Fault) error {
	f.Nodes, f.Detail = nil, ""
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	for _, id := range e.Order {
		n := r.Env.Node(id)
		f.Nodes = append(f.Nodes, id)
		took, err := r.drain(ctx, n)
		if err == nil {
			f.Detail += fmt.Sprintf("node %d (ID %d) was drained in %.1f s; ", n.ID, n.Member(), took.Seconds())
			err = restart(ctx, n, e.For)
		}
		if err = errors.Join(err, r.undo(ctx, n)); err != nil {
			return err
		}
	}
	f.Seen = true
	return nil
}

// replaceDead kills a node, decommissions it while it is down, and starts a new member on the same
// host.
func (r *Runner) replaceDead(ctx context.Context, e Event, f *history.Fault) error {
	f.Nodes, f.Detail = nil, ""
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	n := r.pickTarget(ctx, e, 0)
	f.Nodes = []uint64{n.ID}
	if err := r.killAndReplace(ctx, n, f); err != nil {
		if ctx.Err() != nil {
			f.Detail += "the run ended before the node was replaced"
			return nil // Runner.Settle finishes replacing the node
		}
		return err
	}
	f.Seen = true
	return r.awaitJoin(ctx, n, f)
}

// killAndReplace kills n, decommissions it and starts a new member on the same host. It holds
// n.Claim throughout so that no other fault restarts the dead node.
func (r *Runner) killAndReplace(ctx context.Context, n *env.Node, f *history.Fault) error {
	defer n.Claim()()
	n.Leave(true)
	if _, err := n.Kill(); err != nil {
		return err
	}
	if err := r.decommission(ctx, n, f); err != nil {
		// Decommissioning may have failed because a group has no quorum without this node, so
		// restart it. activateAll completes the removal later.
		return errors.Join(err, n.Start())
	}
	return n.StartEmpty()
}
