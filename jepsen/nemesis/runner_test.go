package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
)

// newFakeNodes returns an environment whose three nodes only sleep once started.
func processes(t *testing.T) *env.Env {
	t.Helper()
	return processesOf(t, filepath.Join(t.TempDir(), "node"))
}

func processesOf(t *testing.T, bin string) *env.Env {
	t.Helper()
	require.NoError(t, os.WriteFile(bin, []byte("#!/bin/sh\nexec sleep 1000\n"), 0o700))
	e, err := env.New(env.Config{Binary: bin, Self: bin, DataDir: t.TempDir(), LogDir: t.TempDir(), Nodes: 3, Shards: 4, Clients: []string{"beside"}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.Close()) })
	return e
}

func started(t *testing.T) *env.Env {
	t.Helper()
	e := processes(t)
	for _, n := range e.Nodes {
		require.NoError(t, n.Start())
	}
	return e
}

// fakeControl implements the Control methods that process and network faults use.
type control struct {
	Control
	leader uint64
	// reads holds the successive results of Read. The last one repeats.
	reads []map[string]uint64
}

func (c *control) Read(shards []uint32) (map[string]uint64, error) {
	got := c.reads[0]
	if len(c.reads) > 1 {
		c.reads = c.reads[1:]
	}
	return got, nil
}

func (c *control) Status() (*worker.Status, error) {
	if c.leader == 0 {
		return nil, errors.New("cluster unreachable")
	}
	return &worker.Status{Replicas: []worker.Replica{{Node: c.leader, Shard: 1, ServedTerm: 1}}}, nil
}

// runFault runs one fault and returns its record.
func one(ctx context.Context, t *testing.T, r *Runner, e Event) history.Fault {
	t.Helper()
	var got []history.Fault
	r.Record, r.Say, r.Shards, r.patient = func(f history.Fault) { got = append(got, f) }, t.Logf, 4, time.Millisecond
	if r.Ctl == nil {
		r.Ctl = &control{}
	}
	if e.Node == 0 {
		e.Node = 2
	}
	e.Order = []uint64{2, 3, 1}
	r.Run(ctx, Lanes{{e}})
	require.Len(t, got, 1)
	require.Equal(t, e.Kind, got[0].Kind)
	require.LessOrEqual(t, got[0].Start, got[0].End)
	return got[0]
}

func pids(e *env.Env) []int {
	var out []int
	for _, n := range e.Nodes {
		out = append(out, n.PID())
	}
	return out
}

func TestKillIsSeen(t *testing.T) {
	e := started(t)
	before := pids(e)
	f := one(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	after := pids(e)
	require.True(t, f.Seen)
	require.False(t, f.Interrupted)
	require.Equal(t, []uint64{2}, f.Nodes)
	require.NotZero(t, after[1])
	require.NotEqual(t, before[1], after[1])
	require.Equal(t, []int{before[0], before[2]}, []int{after[0], after[2]}, "other nodes must keep running")
	require.Empty(t, e.Node(2).Crashes(), "an injected kill is not a crash")
}

func TestKilledNodeStaysDead(t *testing.T) {
	e := started(t)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan history.Fault)
	go func() { done <- one(ctx, t, &Runner{Env: e}, Event{Kind: Kill, For: time.Hour}) }()
	require.Eventually(t, func() bool { return e.Node(2).PID() == 0 }, 10*time.Second, time.Millisecond)
	cancel()
	f := <-done
	require.True(t, f.Seen)
	require.NotZero(t, e.Node(2).PID(), "the node must be restarted when the run ends")
}

// TestKillWithoutEffect checks that a kill does not count if the node was down or cannot restart.
func TestKillWithoutEffect(t *testing.T) {
	bin := filepath.Join(t.TempDir(), "node")
	e := processesOf(t, bin)
	f := one(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.False(t, f.Seen)
	require.NotZero(t, e.Node(2).PID(), "the node must be started anyway")
	require.NoError(t, os.Remove(bin))
	f = one(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.False(t, f.Seen, "a failed restart must invalidate the fault")
	require.Contains(t, f.Detail, "failed: env: start node 2")
	require.Zero(t, e.Node(2).PID())
}

func TestKillAllIsSeen(t *testing.T) {
	e := started(t)
	before := pids(e)
	f := one(t.Context(), t, &Runner{Env: e}, Event{Kind: KillAll})
	require.True(t, f.Seen)
	require.ElementsMatch(t, []uint64{1, 2, 3}, f.Nodes)
	for i, pid := range pids(e) {
		require.NotZero(t, pid)
		require.NotEqual(t, before[i], pid)
	}
	_, err := e.Node(3).Kill()
	require.NoError(t, err)
	f = history.Fault{}
	require.NoError(t, (&Runner{Env: e}).one(t.Context(), Event{Kind: KillAll, Node: 2, Order: []uint64{2, 3, 1}}, &f))
	require.False(t, f.Seen, "one node was already down")
	require.Contains(t, f.Detail, "2 of 3")
	require.NotZero(t, e.Node(3).PID())
}

func TestTriedUntilSeen(t *testing.T) {
	e := started(t)
	_, err := e.Node(2).Kill()
	require.NoError(t, err)
	third := e.Node(3).PID()
	f := one(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.True(t, f.Seen)
	require.Equal(t, []uint64{3}, f.Nodes, "node 2 was already down")
	require.Contains(t, f.Detail, "nodes [2], not seen, tried again")
	require.NotEqual(t, third, e.Node(3).PID())
	for _, pid := range pids(e) {
		require.NotZero(t, pid)
	}
}

func TestProofIsWaitedFor(t *testing.T) {
	w := &wires{quiet: true}
	r := &Runner{Env: processes(t), net: w, Ctl: &control{leader: 3}, patient: time.Hour}
	f := history.Fault{}
	done := make(chan error)
	go func() { done <- r.one(t.Context(), Event{Kind: Halves, Node: 2, Order: []uint64{2, 3, 1}}, &f) }()
	require.Eventually(t, func() bool { return w.asked.Load() > 3 }, 10*time.Second, time.Millisecond)
	w.spoken.Store(true)
	require.NoError(t, <-done)
	require.True(t, f.Seen, f.Detail)
	require.Empty(t, w.cuts, "the cut must be removed")
}

func TestStopIsSeen(t *testing.T) {
	e := started(t)
	before := pids(e)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan history.Fault)
	go func() {
		done <- one(ctx, t, &Runner{Env: e, Ctl: &control{leader: 2, reads: []map[string]uint64{{"shm": 1}}}}, Event{Kind: Stop, For: time.Hour})
	}()
	require.Eventually(t, func() bool { return state(t, before[1]) == "T" }, 10*time.Second, time.Millisecond)
	require.NotEqual(t, "T", state(t, before[0]))
	require.Eventually(t, e.Node(2).Stopped, 10*time.Second, time.Millisecond)
	cancel()
	<-done
	require.Equal(t, before, pids(e), "the process must survive")
	require.Eventually(t, func() bool { return state(t, before[1]) != "T" }, 10*time.Second, time.Millisecond)
}

func TestStopIsReadAgainst(t *testing.T) {
	e := started(t)
	shm, tcp, none := map[string]uint64{"shm": 2}, map[string]uint64{"tcp": 2}, map[string]uint64{}
	for name, c := range map[string]struct {
		leader uint64
		reads  []map[string]uint64
		seen   bool
	}{
		"one-sided reads succeed": {2, []map[string]uint64{shm}, true},
		"one-sided reads fail":    {2, []map[string]uint64{shm, none}, false},
		"tcp only":                {2, []map[string]uint64{tcp, none}, true},
		"another node leads":      {3, []map[string]uint64{shm}, true},
	} {
		r := &Runner{Env: e, Ctl: &control{leader: c.leader, reads: c.reads}}
		f := history.Fault{}
		require.NoError(t, r.one(t.Context(), Event{Kind: Stop, Node: 2, For: 10 * time.Millisecond}, &f))
		require.Equal(t, c.seen, f.Seen, "%s: %s", name, f.Detail)
		if c.seen {
			require.Equal(t, []uint64{c.leader}, f.Nodes, name)
			require.Equal(t, len(c.reads) == 1, f.Gets["shm"] > 0, name)
		}
	}
}

// state returns the process state from /proc, such as S, R or T.
func state(t *testing.T, pid int) string {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	require.NoError(t, err)
	return strings.Fields(string(b[strings.LastIndexByte(string(b), ')')+1:]))[0]
}

func TestStopWithoutEffect(t *testing.T) {
	f := one(t.Context(), t, &Runner{Env: processes(t), Ctl: &control{leader: 2, reads: []map[string]uint64{{"shm": 1}}}}, Event{Kind: Stop})
	require.False(t, f.Seen)
	require.False(t, f.Interrupted)
}

// fakeLeadership simulates leadership transfers.
type senate struct {
	Control
	mu      sync.Mutex
	refuse  error
	idle    bool // accept transfers but ignore them
	leaders [5]uint64
	vain    int // transfers to the current leader
	asked   int
}

func (s *senate) Transfer(t worker.Transfer) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.asked++
	if s.leaders[t.Shard] == t.To {
		s.vain++
	}
	if s.refuse == nil && !s.idle {
		s.leaders[t.Shard] = t.To
	}
	return s.refuse
}

func (s *senate) Status() (*worker.Status, error) {
	st := &worker.Status{}
	for shard := 1; shard < len(s.leaders); shard++ {
		for n := uint64(1); n <= 3; n++ {
			rep := worker.Replica{Node: n, Shard: uint32(shard), ServedTerm: 1, Voters: []uint64{1, 2, 3}} // deposed
			if n == s.leaders[shard] {
				rep.ServedTerm = 2
			}
			st.Replicas = append(st.Replicas, rep)
		}
	}
	return st, nil
}

// TestTransferIsSeen checks that a transfer counts only if the leader actually changes.
func TestTransferIsSeen(t *testing.T) {
	e := processes(t)
	for name, c := range map[string]struct {
		s    *senate
		seen bool
	}{
		"works": {&senate{}, true}, "refused": {&senate{refuse: errors.New("drained")}, false}, "nothing changes": {&senate{idle: true}, false},
	} {
		c.s.leaders = [5]uint64{0, 1, 2, 3, 1}
		f := one(t.Context(), t, &Runner{Env: e, Ctl: c.s}, Event{Kind: Transfer, For: 100 * time.Millisecond})
		require.Equal(t, c.seen, f.Seen, "%s: %s", name, f.Detail)
		require.NotZero(t, c.s.asked, name)
		require.Zero(t, c.s.vain, "%s: transfer to the current leader", name)
	}
}

// fakeNetwork simulates cuts and link changes.
type wires struct {
	deaf    bool // changes have no effect, which probes detect
	quiet   bool // no traffic, so cuts drop nothing
	cuts    map[env.Cut]bool
	most    int
	down    map[string]bool
	dropped uint64
	fail    error // returned by Cut
	asked   atomic.Int64
	spoken  atomic.Bool // overrides quiet
}

func (w *wires) Cut(_ string, cuts []env.Cut) error {
	if w.fail != nil {
		return w.fail
	}
	w.cuts = map[env.Cut]bool{}
	for _, c := range cuts {
		w.cuts[c] = true
	}
	w.most = max(w.most, len(cuts))
	return nil
}

func (w *wires) VerifyCuts(...string) error {
	if w.deaf && len(w.cuts) > 0 {
		return errors.New("unexpected network state")
	}
	return nil
}

func (w *wires) Dropped() (uint64, error) {
	w.asked.Add(1)
	if !w.deaf && (!w.quiet || w.spoken.Load()) && len(w.cuts) > 0 {
		w.dropped += 5
	}
	return w.dropped, nil
}

func (w *wires) Link(host string, up bool) error {
	if w.down == nil {
		w.down = map[string]bool{}
	}
	w.down[host] = !up
	return nil
}

func (w *wires) Reachable(_, to string) bool { return w.deaf || !w.down[to] }

var cutKinds = []string{Halves, Bridge, Ring, OneWay, IsolateLeader, ClientLeader}

// TestCutIsSeen checks that a cut counts only if probes confirm it and it drops packets, and that
// it is always removed.
func TestCutIsSeen(t *testing.T) {
	e := processes(t)
	for _, kind := range cutKinds {
		for name, c := range map[string]struct {
			net  *wires
			seen bool
		}{
			"works": {&wires{}, true}, "ineffective": {&wires{deaf: true}, false}, "quiet": {&wires{quiet: true}, false}, "fails": {&wires{fail: errors.New("nft")}, false},
		} {
			w := c.net
			f := one(t.Context(), t, &Runner{Env: e, net: w, Ctl: &control{leader: 3}}, Event{Kind: kind})
			require.Equal(t, c.seen, f.Seen, "%s, %s: %s", kind, name, f.Detail)
			require.Empty(t, w.cuts, "%s, %s: the cut must be removed", kind, name)
			if c.seen {
				require.NotZero(t, w.most, kind)
			}
		}
	}
}

func TestNoLeaderNoCut(t *testing.T) {
	e := processes(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, kind := range []string{IsolateLeader, ClientLeader} {
		w := &wires{}
		f := history.Fault{Kind: kind}
		err := (&Runner{Env: e, net: w, Ctl: &control{}}).one(ctx, Event{Kind: kind, Node: 1, Order: []uint64{1, 2, 3}}, &f)
		require.ErrorContains(t, err, "cluster unreachable")
		require.False(t, f.Seen)
		require.Zero(t, w.most)
	}
}

func TestFlapIsSeen(t *testing.T) {
	e := processes(t)
	for _, deaf := range []bool{false, true} {
		w := &wires{deaf: deaf}
		f := one(t.Context(), t, &Runner{Env: e, net: w}, Event{Kind: Flap, For: time.Millisecond})
		require.Equal(t, !deaf, f.Seen, f.Detail)
		require.Contains(t, w.down, "n2")
		for host, down := range w.down {
			require.False(t, down, "the link of %s must be restored", host)
		}
	}
}
