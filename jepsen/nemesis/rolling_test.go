package nemesis

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startGracefulNodes starts three fake nodes that log a clean shutdown on SIGTERM.
func startGracefulNodes(t *testing.T) *env.Env {
	t.Helper()
	bin := filepath.Join(t.TempDir(), "node")
	e := newFakeNodesAt(t, bin)
	require.NoError(t, os.WriteFile(bin,
		[]byte("#!/bin/sh\ntrap 'echo level=INFO msg=stopped; exit 0' TERM\necho up\nwhile :; do sleep 0.05; done\n"), 0o700))
	for _, n := range e.Nodes {
		require.NoError(t, n.Start())
		testutil.Eventually(t, "the node starts", func() bool { return n.Logged("up", 0) })
	}
	return e
}

// fakeMembership simulates the cluster's membership API.
type fakeMembership struct {
	Control
	env  *env.Env
	keep bool // a drained node keeps its replica

	mu       sync.Mutex
	states   map[uint64]string // membership state by node ID
	late     uint64            // a member that does not catch up
	requests []worker.Drain
	ran      []bool // whether the node was running at each request
	end      func() // cancels the run; see endAfter
	calls    int
}

// endAfter returns a context that is canceled after the given number of Members calls.
func (c *fakeMembership) endAfter(t *testing.T, calls int) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	c.end, c.calls = cancel, calls
	return ctx
}

func newFakeMembership(e *env.Env) *fakeMembership {
	return &fakeMembership{env: e, states: map[uint64]string{1: active, 2: active, 3: active}}
}

func (c *fakeMembership) Members() (all []worker.Member, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls--; c.calls == 0 {
		c.end()
	}
	for _, n := range c.env.Nodes {
		id := n.Member()
		if id == 0 { // a new node joins immediately
			id = n.ID + 10
			c.states[id] = active
		}
		replicas := 1
		if c.states[id] != active && !c.keep {
			replicas = 0
		}
		all = append(all, worker.Member{Node: id, Address: n.Address, State: c.states[id], Replicas: replicas})
	}
	return all, nil
}

func (c *fakeMembership) Drain(d worker.Drain) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.requests = append(c.requests, d)
	c.ran = append(c.ran, c.env.ByMember(d.Node).PID() != 0)
	switch {
	case d.Undo:
		c.states[d.Node] = active
	case d.Decommission:
		c.states[d.Node] = removed
	default:
		c.states[d.Node] = draining
	}
	return nil
}

func (c *fakeMembership) Status() (*worker.Status, error) {
	all, err := c.Members()
	c.mu.Lock()
	defer c.mu.Unlock()
	st := &worker.Status{}
	for _, m := range all {
		st.Reachable = append(st.Reachable, m.Node)
		if m.Replicas == 0 {
			continue
		}
		r := worker.Replica{Node: m.Node, Shard: 1, Voters: []uint64{m.Node}, Applied: 7}
		if m.Node == c.late {
			r.Applied = 6
		}
		st.Replicas = append(st.Replicas, r)
	}
	return st, err
}

func TestRollingRestartIsSeen(t *testing.T) {
	e := startGracefulNodes(t)
	before := pids(e)
	f := runFault(t.Context(), t, &Runner{Env: e, Ctl: newFakeMembership(e)}, Event{Kind: RollingRestart})
	require.True(t, f.Seen, f.Detail)
	require.Equal(t, []uint64{2, 3, 1}, f.Nodes)
	for i, pid := range pids(e) {
		require.NotZero(t, pid)
		require.NotEqual(t, before[i], pid)
		require.Empty(t, e.Nodes[i].Crashes())
	}
}

// TestRollingRestartWaits checks that a rolling restart does not move on to the next node until the
// restarted node has caught up.
func TestRollingRestartWaits(t *testing.T) {
	e := startGracefulNodes(t)
	before := pids(e)
	c := newFakeMembership(e)
	c.late = 2
	f := runFault(c.endAfter(t, 5), t, &Runner{Env: e, Ctl: c}, Event{Kind: RollingRestart})
	require.False(t, f.Seen)
	require.Equal(t, []uint64{2}, f.Nodes)
	require.Contains(t, f.Detail, "node 2 did not catch up")
	require.Contains(t, f.Detail, "log index 6, want 7")
	after := pids(e)
	require.Equal(t, []int{before[0], before[2]}, []int{after[0], after[2]})
}

func TestRollingRestartUncleanShutdown(t *testing.T) {
	e := startFakeNodes(t)
	f := runFault(t.Context(), t, &Runner{Env: e, Ctl: newFakeMembership(e)}, Event{Kind: RollingRestart})
	require.False(t, f.Seen)
	require.Contains(t, f.Detail, "node 2 did not shut down cleanly")
	require.NotZero(t, e.Node(2).PID())
}

func TestDrainIsSeen(t *testing.T) {
	testutil.Slow(t)
	e := startGracefulNodes(t)
	before := pids(e)
	c := newFakeMembership(e)
	f := runFault(t.Context(), t, &Runner{Env: e, Ctl: c}, Event{Kind: Drain})
	require.True(t, f.Seen, f.Detail)
	require.Equal(t, []worker.Drain{
		{Node: 2}, {Node: 2, Undo: true}, {Node: 3}, {Node: 3, Undo: true}, {Node: 1}, {Node: 1, Undo: true},
	}, c.requests)
	for i, pid := range pids(e) {
		require.NotEqual(t, before[i], pid)
	}
	require.Equal(t, map[uint64]string{1: active, 2: active, 3: active}, c.states)
}

// TestDrainWithoutEffect checks that if a drain fails to move all replicas off a node, the node is
// reactivated without a restart.
func TestDrainWithoutEffect(t *testing.T) {
	e := startGracefulNodes(t)
	before := pids(e)
	c := newFakeMembership(e)
	c.keep = true
	f := runFault(c.endAfter(t, 9), t, &Runner{Env: e, Ctl: c}, Event{Kind: Drain})
	require.False(t, f.Seen)
	require.Equal(t, before, pids(e))
	require.Equal(t, active, c.states[2])
}

func TestReplaceIsSeen(t *testing.T) {
	e := startGracefulNodes(t)
	c := newFakeMembership(e)
	f := runFault(t.Context(), t, &Runner{Env: e, Ctl: c}, Event{Kind: Replace})
	require.True(t, f.Seen, f.Detail)
	require.Equal(t, []uint64{2}, f.Nodes)
	require.Equal(t, []worker.Drain{{Node: 2, Decommission: true}}, c.requests)
	require.Equal(t, []bool{false}, c.ran, "the node must be down when it is decommissioned")
	require.Equal(t, removed, c.states[2])
	require.Equal(t, uint64(12), e.Node(2).Member())
	require.NotZero(t, e.Node(2).PID())
	require.False(t, e.Node(2).Leaving())
}

func TestReplaceWithoutEffect(t *testing.T) {
	e := startGracefulNodes(t)
	c := newFakeMembership(e)
	f := runFault(c.endAfter(t, 5), t, &Runner{Env: e, Ctl: leaderlessMembership{c}}, Event{Kind: Replace})
	require.False(t, f.Seen)
	require.True(t, f.Interrupted)
	require.True(t, e.Node(2).Leaving(), "the removal must stay pending for Settle")
	require.Equal(t, uint64(2), e.Node(2).Member())
}

type leaderlessMembership struct{ *fakeMembership }

func (leaderlessMembership) Drain(worker.Drain) error { return errors.New("no leader") }
