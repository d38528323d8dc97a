package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
)

// Node states as reported in worker.Member.
const (
	active          = "active"
	draining        = "draining"
	decommissioning = "decommissioning"
	removed         = "removed"
)

// moveTimeout limits the wait for replica moves. It allows for concurrent faults, meta group
// elections, and the minute for which a node keeps an unused empty replica.
const moveTimeout = 90 * time.Second

const pollInterval = 100 * time.Millisecond

// Other faults may disrupt a replica move for disruptPeriod. New faults are then held back for
// quietPeriod so that the move can complete.
const (
	disruptPeriod = 8 * time.Second
	quietPeriod   = 12 * time.Second
)

func quietAfter(took time.Duration) bool {
	return disruptPeriod < took && took < disruptPeriod+quietPeriod
}

// await polls the callback until it returns nil or the timeout expires, and returns the elapsed
// time.
func (r *Runner) await(
	ctx context.Context, timeout time.Duration, what string, done func() error,
) (time.Duration, error) {
	defer r.quiet.Store(false)
	for began := time.Now(); ; {
		err := done()
		took := time.Since(began)
		r.quiet.Store(quietAfter(took))
		if err == nil {
			return took, nil
		}
		if took > timeout || !syncutil.Sleep(ctx, pollInterval) {
			return took, fmt.Errorf("nemesis: waiting until %s: gave up after %.0f s: %w", what, took.Seconds(), err)
		}
	}
}

// member returns n's entry in the cluster's member list.
func (r *Runner) member(n *env.Node) (worker.Member, error) {
	all, err := r.Ctl.Members()
	if err != nil {
		return worker.Member{}, err
	}
	return findMember(all, n)
}

// findMember looks n up by ID, or by address if its ID is unknown. The address is unambiguous
// because any earlier member that used it has been removed.
func findMember(all []worker.Member, n *env.Node) (worker.Member, error) {
	for _, m := range all {
		if id := n.Member(); (id != 0 && m.Node == id) || (id == 0 && m.Address == n.Address && m.State != removed) {
			return m, nil
		}
	}
	return worker.Member{}, fmt.Errorf("node %d is not in the cluster's member list", n.ID)
}

// replicas returns how many initialized, voting and empty replicas a node reports.
func (r *Runner) replicas(member uint64) (has, votes, unused int, err error) {
	st, err := r.Ctl.Status()
	if err != nil {
		return 0, 0, 0, err
	}
	if !slices.Contains(st.Reachable, member) {
		return 0, 0, 0, fmt.Errorf("node ID %d is unreachable", member)
	}
	for _, rep := range st.Replicas {
		switch {
		case rep.Node != member || rep.Shard == 0:
		case rep.Applied == 0 && len(rep.Voters) == 0:
			unused++
		default:
			has++
			if slices.Contains(rep.Voters, member) {
				votes++
			}
		}
	}
	return has, votes, unused, nil
}

// awaitJoin waits until a new node is active and is a voter in a quarter of the shards.
func (r *Runner) awaitJoin(ctx context.Context, n *env.Node, f *history.Fault) error {
	votes := 0
	took, err := r.await(ctx, moveTimeout, fmt.Sprintf("node %d joins and gets replicas", n.ID), func() error {
		m, err := r.member(n)
		if err != nil {
			return err
		}
		if m.State != active {
			return fmt.Errorf("joining node is not active yet (state %s, node ID %d)", m.State, m.Node)
		}
		n.Joined(m.Node)
		if _, votes, _, err = r.replicas(m.Node); err == nil && votes < max(1, r.Shards/4) {
			err = fmt.Errorf("joining node ID %d is a voter in only %d of %d shards", m.Node, votes, r.Shards)
		}
		return err
	})
	if err == nil {
		f.Detail += fmt.Sprintf("node %d joined with ID %d and was a voter in %d shards after %.1f s; ",
			n.ID, n.Member(), votes, took.Seconds())
	}
	return err
}

// startEmpty waits for any process fault on n to end, then starts n as a new member.
func startEmpty(n *env.Node) error {
	defer n.Claim()()
	return n.StartEmpty()
}

// activateAll completes unfinished membership changes and adds the spare node to the cluster, so
// that every node is an active member.
func (r *Runner) activateAll(ctx context.Context, f *history.Fault) error {
	if err := r.awaitRebuild(ctx, f); err != nil {
		return err
	}
	for _, n := range r.Env.Nodes {
		if n.InUse() {
			continue
		}
		if err := startEmpty(n); err != nil {
			return err
		}
	}
	var all []worker.Member
	if _, err := r.await(ctx, effectTimeout, "the member list is available", func() (err error) {
		all, err = r.Ctl.Members()
		return err
	}); err != nil {
		return err
	}
	for _, n := range r.Env.Nodes {
		if n.Leaving() {
			if err := r.replace(ctx, n, f); err != nil {
				return err
			}
		}
		if n.Member() == 0 {
			if err := r.awaitJoin(ctx, n, f); err != nil {
				return err
			}
		}
		if m, err := findMember(all, n); err == nil && m.State == draining {
			if err := r.setState(ctx, n, worker.Drain{Undo: true}, active); err != nil {
				return err
			}
		}
	}
	return nil
}

// replace decommissions n and starts a new member on the same host.
func (r *Runner) replace(ctx context.Context, n *env.Node, f *history.Fault) error {
	n.Leave(true)
	if err := r.decommission(ctx, n, f); err != nil {
		return err
	}
	if err := startEmpty(n); err != nil {
		return err
	}
	return r.awaitJoin(ctx, n, f)
}

// decommission decommissions n and waits for its removal.
func (r *Runner) decommission(ctx context.Context, n *env.Node, f *history.Fault) error {
	was := n.Member()
	took, err := r.await(ctx, moveTimeout, fmt.Sprintf("node %d (ID %d) is removed", n.ID, was), func() error {
		m, err := r.member(n)
		switch {
		case err != nil || m.State == removed:
			return err
		case m.State != decommissioning:
			err = r.Ctl.Drain(worker.Drain{Node: was, Decommission: true})
		}
		return fmt.Errorf("node is still in state %s and has %d replicas%s", m.State, m.Replicas, because(err))
	})
	if err == nil {
		f.Detail += fmt.Sprintf("ID %d was removed after %.1f s; ", was, took.Seconds())
	}
	return err
}

func because(err error) string {
	if err == nil {
		return ""
	}
	return " (" + err.Error() + ")"
}

// setState repeats a request until the node reaches the given state, because a failed request may
// or may not have been applied.
func (r *Runner) setState(ctx context.Context, n *env.Node, d worker.Drain, state string) error {
	d.Node = n.Member()
	var calls error
	_, err := r.await(ctx, effectTimeout, fmt.Sprintf("node %d (ID %d) becomes %s", n.ID, d.Node, state), func() error {
		m, err := r.member(n)
		if err != nil || m.State == state {
			return err
		}
		err = fmt.Errorf("node is still in state %s%s", m.State, because(calls))
		calls = r.Ctl.Drain(d)
		return err
	})
	return err
}

// undo reactivates a draining node, even after ctx has ended.
func (r *Runner) undo(ctx context.Context, n *env.Node) error {
	return r.setState(context.WithoutCancel(ctx), n, worker.Drain{Undo: true}, active)
}

// pickTarget selects the node to drain, avoiding the one that has just joined.
func (r *Runner) pickTarget(ctx context.Context, e Event, joined uint64) *env.Node {
	if e.Leader {
		if id, err := r.awaitLeader(ctx); err == nil && id != joined {
			return r.Env.Node(id)
		}
	}
	if e.Node == joined {
		return r.Env.Node(e.Order[1])
	}
	return r.Env.Node(e.Node)
}

// churn adds the spare node to the cluster if needed and drains another node, which it then
// reactivates or replaces.
func (r *Runner) churn(ctx context.Context, e Event, f *history.Fault) error {
	f.Nodes, f.Detail = nil, ""
	var joined uint64
	for _, n := range r.Env.Nodes {
		if !n.InUse() {
			joined = n.ID
			f.Nodes = append(f.Nodes, joined)
		}
	}
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	n := r.pickTarget(ctx, e, joined)
	f.Nodes = append(f.Nodes, n.ID)
	took, err := r.drain(ctx, n)
	if err != nil {
		return errors.Join(err, r.undo(ctx, n))
	}
	f.Detail += fmt.Sprintf("node %d (ID %d) was drained in %.1f s; ", n.ID, n.Member(), took.Seconds())
	f.Seen = true
	syncutil.Sleep(ctx, e.For)
	if e.Mode == 0 || ctx.Err() != nil {
		f.Detail += "reactivated"
		return r.undo(ctx, n)
	}
	if err = r.replace(ctx, n, f); err != nil && ctx.Err() != nil {
		f.Detail += "the run ended before the node was replaced"
		return nil // Runner.Settle finishes replacing the node
	}
	return err
}

// drain drains n and waits until both n and the meta group report no initialized replica on it.
func (r *Runner) drain(ctx context.Context, n *env.Node) (time.Duration, error) {
	if err := r.setState(ctx, n, worker.Drain{}, draining); err != nil {
		return 0, err
	}
	return r.await(ctx, moveTimeout, fmt.Sprintf("node %d (ID %d) is drained", n.ID, n.Member()), func() error {
		m, err := r.member(n)
		if err != nil {
			return err
		}
		has, _, unused, err := r.replicas(m.Node)
		if err == nil && (has > 0 || m.Replicas > unused) {
			err = fmt.Errorf("node still has replicas: the cluster lists %d, "+
				"and the node reports %d initialized and %d empty replicas", m.Replicas, has, unused)
		}
		return err
	})
}

// moves repeatedly starts and cancels drains so that replicas move back and forth.
func (r *Runner) moves(ctx context.Context, e Event, f *history.Fault) error {
	f.Nodes, f.Detail = nil, ""
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	rng := rand.New(rand.NewPCG(e.Seed, 0))
	voters := map[uint32][]uint64{}
	r.countNewVoters(voters)
	var errs []error
	moved, drained := 0, 0
	// Continue past the planned duration if no replica has moved yet, because concurrent faults can
	// delay moves.
	for began := time.Now(); ctx.Err() == nil &&
		(time.Since(began) < e.For || (moved == 0 && time.Since(began) < e.For+effectTimeout)); {
		n := r.Env.Node(e.Order[rng.IntN(len(e.Order))])
		hold := time.Duration(300+rng.IntN(1700)) * time.Millisecond
		if r.setState(ctx, n, worker.Drain{}, draining) == nil {
			drained++
		}
		syncutil.Sleep(ctx, hold)
		errs = append(errs, r.undo(ctx, n))
		moved += r.countNewVoters(voters)
	}
	f.Seen = moved > 0
	f.Detail += fmt.Sprintf("%d drains started and canceled, %d replica moves observed", drained, moved)
	return errors.Join(errs...)
}

// countNewVoters updates the voters map from the leaders' reports and returns how many voters were
// added since the previous call.
func (r *Runner) countNewVoters(voters map[uint32][]uint64) (n int) {
	st, err := r.Ctl.Status()
	if err != nil {
		return 0
	}
	for _, rep := range st.Replicas {
		if rep.Shard == 0 || rep.Leader != rep.Node {
			continue
		}
		if had := voters[rep.Shard]; had != nil {
			for _, v := range rep.Voters {
				if !slices.Contains(had, v) {
					n++
				}
			}
		}
		voters[rep.Shard] = rep.Voters
	}
	return n
}

// Settle completes pending membership changes and waits for all replica moves to finish.
func (r *Runner) Settle(ctx context.Context) error {
	if len(r.Env.InUse()) == len(r.Env.InitialNodes())+len(r.Env.CacheNodes()) && r.damaged.Load() == nil {
		return nil // no membership fault has run
	}
	f := &history.Fault{}
	if err := r.activateAll(ctx, f); err != nil {
		return err
	}
	took, err := r.await(ctx, moveTimeout, "replica moves finish", func() error {
		n, err := r.Ctl.Moving()
		if err == nil && n > 0 {
			err = fmt.Errorf("%d replica moves are still planned or in flight", n)
		}
		return err
	})
	if err == nil {
		r.Logf("all nodes are active and no replica is moving after %.1f s; %s", took.Seconds(), f.Detail)
	}
	return err
}
