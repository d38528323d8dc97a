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
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// newFakeNodes returns an environment whose three nodes are processes that do nothing but sleep.
func newFakeNodes(t *testing.T) *env.Env {
	t.Helper()
	return newFakeNodesAt(t, filepath.Join(t.TempDir(), "node"))
}

func newFakeNodesAt(t *testing.T, bin string) *env.Env {
	t.Helper()
	require.NoError(t, os.WriteFile(bin, []byte("#!/bin/sh\nexec sleep 1000\n"), 0o700))
	e, err := env.New(env.Config{
		Binary:  bin,
		Self:    bin,
		DataDir: t.TempDir(),
		LogDir:  t.TempDir(),
		Nodes:   3,
		Shards:  4,
		Clients: []string{"local"},
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.Close()) })
	return e
}

func startFakeNodes(t *testing.T) *env.Env {
	t.Helper()
	e := newFakeNodes(t)
	for _, n := range e.Nodes {
		require.NoError(t, n.Start())
	}
	return e
}

// fakeControl implements the Control methods that process and network faults use.
type fakeControl struct {
	Control
	leader uint64
	// reads holds the successive results of Read. The last one repeats.
	reads []map[string]uint64
}

func (c *fakeControl) Read(shards []uint32) (map[string]uint64, error) {
	got := c.reads[0]
	if len(c.reads) > 1 {
		c.reads = c.reads[1:]
	}
	return got, nil
}

func (c *fakeControl) Status() (*worker.Status, error) {
	if c.leader == 0 {
		return nil, errors.New("cluster unreachable")
	}
	return &worker.Status{Replicas: []worker.Replica{{Node: c.leader, Shard: 1, ServedTerm: 1}}}, nil
}

// runFault runs one fault and returns its record.
func runFault(ctx context.Context, t *testing.T, r *Runner, e Event) history.Fault {
	t.Helper()
	var got []history.Fault
	r.Record, r.Logf, r.Shards, r.timeout = func(f history.Fault) { got = append(got, f) }, t.Logf, 4, time.Millisecond
	if r.Ctl == nil {
		r.Ctl = &fakeControl{}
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
	e := startFakeNodes(t)
	before := pids(e)
	f := runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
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
	e := startFakeNodes(t)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan history.Fault)
	go func() { done <- runFault(ctx, t, &Runner{Env: e}, Event{Kind: Kill, For: time.Hour}) }()
	testutil.Eventually(t, "node 2 exits", func() bool { return e.Node(2).PID() == 0 })
	cancel()
	f := <-done
	require.True(t, f.Seen)
	require.NotZero(t, e.Node(2).PID(), "the node must be restarted when the run ends")
}

// TestKillWithoutEffect checks that a kill does not count as an observed fault if the node was down
// or cannot restart.
func TestKillWithoutEffect(t *testing.T) {
	bin := filepath.Join(t.TempDir(), "node")
	e := newFakeNodesAt(t, bin)
	f := runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.False(t, f.Seen)
	require.NotZero(t, e.Node(2).PID(), "the node must be started anyway")
	require.NoError(t, os.Remove(bin))
	f = runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.False(t, f.Seen, "a failed restart must invalidate the fault")
	require.Contains(t, f.Detail, "failed: env: start node 2")
	require.Zero(t, e.Node(2).PID())
}

func TestKillAllIsSeen(t *testing.T) {
	e := startFakeNodes(t)
	before := pids(e)
	f := runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: KillAll})
	require.True(t, f.Seen)
	require.ElementsMatch(t, []uint64{1, 2, 3}, f.Nodes)
	for i, pid := range pids(e) {
		require.NotZero(t, pid)
		require.NotEqual(t, before[i], pid)
	}
	_, err := e.Node(3).Kill()
	require.NoError(t, err)
	f = history.Fault{}
	require.NoError(t, (&Runner{Env: e}).inject(t.Context(), Event{Kind: KillAll, Node: 2, Order: []uint64{2, 3, 1}}, &f))
	require.False(t, f.Seen, "one node was already down")
	require.Contains(t, f.Detail, "2 of 3")
	require.NotZero(t, e.Node(3).PID())
}

func TestRetryOnAnotherNode(t *testing.T) {
	e := startFakeNodes(t)
	_, err := e.Node(2).Kill()
	require.NoError(t, err)
	third := e.Node(3).PID()
	f := runFault(t.Context(), t, &Runner{Env: e}, Event{Kind: Kill})
	require.True(t, f.Seen)
	require.Equal(t, []uint64{3}, f.Nodes, "node 2 was already down")
	require.Contains(t, f.Detail, "nodes [2], had no observed effect and was retried")
	require.NotEqual(t, third, e.Node(3).PID())
	for _, pid := range pids(e) {
		require.NotZero(t, pid)
	}
}

func TestFaultWaitsForEffect(t *testing.T) {
	w := &fakeNetwork{quiet: true}
	r := &Runner{Env: newFakeNodes(t), net: w, Ctl: &fakeControl{leader: 3}, timeout: time.Hour}
	f := history.Fault{}
	done := make(chan error)
	go func() { done <- r.inject(t.Context(), Event{Kind: Halves, Node: 2, Order: []uint64{2, 3, 1}}, &f) }()
	testutil.Eventually(t, "the network is probed", func() bool { return w.calls.Load() > 3 })
	w.hasTraffic.Store(true)
	require.NoError(t, <-done)
	require.True(t, f.Seen, f.Detail)
	require.Empty(t, w.cuts, "the cut must be removed")
}

func TestStopIsSeen(t *testing.T) {
	e := startFakeNodes(t)
	before := pids(e)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan history.Fault)
	go func() {
		done <- runFault(ctx, t, &Runner{Env: e, Ctl: &fakeControl{leader: 2, reads: []map[string]uint64{{"shm": 1}}}},
			Event{Kind: Stop, For: time.Hour})
	}()
	testutil.Eventually(t, "the process stops", func() bool { return state(t, before[1]) == "T" })
	require.NotEqual(t, "T", state(t, before[0]))
	testutil.Eventually(t, "the node is seen to be stopped", e.Node(2).Stopped)
	cancel()
	<-done
	require.Equal(t, before, pids(e), "the process must survive")
	testutil.Eventually(t, "the process resumes", func() bool { return state(t, before[1]) != "T" })
}

func TestStopRequiresReads(t *testing.T) {
	e := startFakeNodes(t)
	shm, tcp, none := map[string]uint64{"shm": 2}, map[string]uint64{"tcp": 2}, map[string]uint64{}
	for name, c := range map[string]struct {
		leader uint64
		reads  []map[string]uint64
		seen   bool
	}{
		"one-sided reads succeed": {leader: 2, reads: []map[string]uint64{shm}, seen: true},
		"one-sided reads fail":    {leader: 2, reads: []map[string]uint64{shm, none}, seen: false},
		"tcp only":                {leader: 2, reads: []map[string]uint64{tcp, none}, seen: true},
		"another node leads":      {leader: 3, reads: []map[string]uint64{shm}, seen: true},
	} {
		r := &Runner{Env: e, Ctl: &fakeControl{leader: c.leader, reads: c.reads}}
		f := history.Fault{}
		require.NoError(t, r.inject(t.Context(), Event{Kind: Stop, Node: 2, For: 10 * time.Millisecond}, &f))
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
	f := runFault(t.Context(), t, &Runner{
		Env: newFakeNodes(t), Ctl: &fakeControl{leader: 2, reads: []map[string]uint64{{"shm": 1}}},
	}, Event{Kind: Stop})
	require.False(t, f.Seen)
	require.False(t, f.Interrupted)
}

// fakeLeadership simulates leadership transfers.
type fakeLeadership struct {
	Control
	mu        sync.Mutex
	refuse    error
	idle      bool // accept transfers but ignore them
	leaders   [5]uint64
	redundant int // transfers to the current leader
	calls     int
}

func (s *fakeLeadership) Transfer(t worker.Transfer) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls++
	if s.leaders[t.Shard] == t.To {
		s.redundant++
	}
	if s.refuse == nil && !s.idle {
		s.leaders[t.Shard] = t.To
	}
	return s.refuse
}

func (s *fakeLeadership) Status() (*worker.Status, error) {
	st := &worker.Status{}
	for shard := 1; shard < len(s.leaders); shard++ {
		for n := uint64(1); n <= 3; n++ {
			rep := worker.Replica{Node: n, Shard: uint32(shard), ServedTerm: 1, Voters: []uint64{1, 2, 3}} // a former leader
			if n == s.leaders[shard] {
				rep.ServedTerm = 2
			}
			st.Replicas = append(st.Replicas, rep)
		}
	}
	return st, nil
}

// TestTransferIsSeen checks that a leadership transfer counts as an observed fault only if the
// leader actually changes.
func TestTransferIsSeen(t *testing.T) {
	e := newFakeNodes(t)
	testutil.Bubble(t, func(t *testing.T) {
		for name, c := range map[string]struct {
			s    *fakeLeadership
			seen bool
		}{
			"works": {s: &fakeLeadership{}, seen: true},
			"refused": {
				s:    &fakeLeadership{refuse: errors.New("drained")},
				seen: false,
			},
			"nothing changes": {s: &fakeLeadership{idle: true}, seen: false},
		} {
			c.s.leaders = [5]uint64{0, 1, 2, 3, 1}
			f := runFault(t.Context(), t, &Runner{Env: e, Ctl: c.s}, Event{Kind: Transfer, For: 100 * time.Millisecond})
			require.Equal(t, c.seen, f.Seen, "%s: %s", name, f.Detail)
			require.NotZero(t, c.s.calls, name)
			require.Zero(t, c.s.redundant, "%s: transfer to the current leader", name)
		}
	})
}

// fakeNetwork simulates network partitions and links going up or down.
type fakeNetwork struct {
	ineffective bool // simulate partitions and link changes that have no effect
	quiet       bool // simulate an idle network, in which partitions drop no packets
	cuts        map[env.Cut]bool
	most        int
	down        map[string]bool
	dropped     uint64
	fail        error // returned by Cut
	calls       atomic.Int64
	hasTraffic  atomic.Bool // simulate traffic even if the quiet field is set
}

func (w *fakeNetwork) Cut(cuts []env.Cut) error {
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

func (w *fakeNetwork) VerifyCuts() error {
	if w.ineffective && len(w.cuts) > 0 {
		return errors.New("unexpected network state")
	}
	return nil
}

func (w *fakeNetwork) Dropped() (uint64, error) {
	w.calls.Add(1)
	if !w.ineffective && (!w.quiet || w.hasTraffic.Load()) && len(w.cuts) > 0 {
		w.dropped += 5
	}
	return w.dropped, nil
}

func (w *fakeNetwork) Link(host string, up bool) error {
	if w.down == nil {
		w.down = map[string]bool{}
	}
	w.down[host] = !up
	return nil
}

func (w *fakeNetwork) Reachable(_, to string) bool { return w.ineffective || !w.down[to] }

var cutKinds = []string{Halves, Bridge, Ring, OneWay, IsolateLeader, ClientLeader}

// TestCutIsSeen checks that a partition counts as an observed fault only if probes confirm it and
// it drops packets. The partition must be removed either way.
func TestCutIsSeen(t *testing.T) {
	e := newFakeNodes(t)
	testutil.Bubble(t, func(t *testing.T) {
		for _, kind := range cutKinds {
			for name, c := range map[string]struct {
				net  *fakeNetwork
				seen bool
			}{
				"works":       {net: &fakeNetwork{}, seen: true},
				"ineffective": {net: &fakeNetwork{ineffective: true}, seen: false},
				"quiet":       {net: &fakeNetwork{quiet: true}, seen: false},
				"fails":       {net: &fakeNetwork{fail: errors.New("nft")}, seen: false},
			} {
				w := c.net
				f := runFault(t.Context(), t, &Runner{Env: e, net: w, Ctl: &fakeControl{leader: 3}}, Event{Kind: kind})
				require.Equal(t, c.seen, f.Seen, "%s, %s: %s", kind, name, f.Detail)
				require.Empty(t, w.cuts, "%s, %s: the cut must be removed", kind, name)
				if c.seen {
					require.NotZero(t, w.most, kind)
				}
			}
		}
	})
}

func TestNoLeaderNoCut(t *testing.T) {
	e := newFakeNodes(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, kind := range []string{IsolateLeader, ClientLeader} {
		w := &fakeNetwork{}
		f := history.Fault{Kind: kind}
		err := (&Runner{Env: e, net: w, Ctl: &fakeControl{}}).inject(ctx,
			Event{Kind: kind, Node: 1, Order: []uint64{1, 2, 3}}, &f)
		require.ErrorContains(t, err, "cluster unreachable")
		require.False(t, f.Seen)
		require.Zero(t, w.most)
	}
}

func TestFlapIsSeen(t *testing.T) {
	e := newFakeNodes(t)
	testutil.Bubble(t, func(t *testing.T) {
		for _, ineffective := range []bool{false, true} {
			w := &fakeNetwork{ineffective: ineffective}
			f := runFault(t.Context(), t, &Runner{Env: e, net: w}, Event{Kind: Flap, For: time.Millisecond})
			require.Equal(t, !ineffective, f.Seen, f.Detail)
			require.Contains(t, w.down, "n2")
			for host, down := range w.down {
				require.False(t, down, "the link of %s must be restored", host)
			}
		}
	})
}

// fakeShards simulates four shards on three nodes. The field named first is the index at which
// their logs begin.
type fakeShards struct {
	Control
	mu    sync.Mutex
	fills []worker.Fill
	acked func(fill int) int // number of writes that the given Fill call acknowledges
	first uint64
	cut   bool // simulate a log truncation after each acknowledged Fill call
}

func (s *fakeShards) Status() (*worker.Status, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := &worker.Status{}
	for node := uint64(1); node <= 3; node++ {
		for shard := uint32(1); shard <= 4; shard++ {
			st.Replicas = append(st.Replicas, worker.Replica{Node: node, Shard: shard, Applied: 7, First: s.first})
		}
	}
	return st, nil
}

func (s *fakeShards) Fill(f worker.Fill) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fills = append(s.fills, f)
	want := int(f.Bytes) / f.Size
	n := min(want, s.acked(len(s.fills)))
	if s.cut && n > 0 {
		s.first += 7
	}
	if n < want {
		return n, errors.New("no leader")
	}
	return n, nil
}

// If the shard loses its quorum, the snapshot fault restarts the node that it killed and does not
// kill another.
func TestSnapshotWithoutQuorum(t *testing.T) {
	for name, acked := range map[string]func(int) int{
		"from the beginning": func(int) int { return 0 },
		"after a while":      func(fill int) int { return max(0, 3-fill) * 1000 },
	} {
		t.Run(name, func(t *testing.T) {
			e := startFakeNodes(t)
			before := pids(e)
			c := &fakeShards{acked: acked, first: 1}
			f := runFault(t.Context(), t, &Runner{Env: e, Ctl: c}, Event{Kind: Snapshot, Seed: 1})
			require.False(t, f.Seen)
			require.False(t, f.Interrupted)
			require.Equal(t, []uint64{2}, f.Nodes)
			require.Contains(t, f.Detail, "nemesis: no quorum")
			after := pids(e)
			require.NotZero(t, after[1], "node 2 must be restarted")
			require.NotEqual(t, before[1], after[1])
			require.Equal(t, []int{before[0], before[2]}, []int{after[0], after[2]}, "other nodes must not be killed")
			require.Equal(t, time.Millisecond, c.fills[0].IdleTimeout, "the worker must use the same timeout")
		})
	}
}

func TestBriefQuorumLossIsTolerated(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := &fakeShards{acked: func(fill int) int { return map[bool]int{true: 1000}[fill > 3] }, first: 1, cut: true}
		r := &Runner{Ctl: c, timeout: time.Hour}
		wrote, err := r.writeUntilTruncated(t.Context(), 1, 7, 2)
		require.NoError(t, err)
		require.Len(t, c.fills, 5, "want three failed fills and two successful ones")
		require.EqualValues(t, 2*bulkBatch, wrote)
	})
}

func TestFailedReplaceRestartsNode(t *testing.T) {
	e := startGracefulNodes(t)
	c := newFakeMembership(e)
	f := runFault(c.endAfter(t, 5), t, &Runner{Env: e, Ctl: leaderlessMembership{c}}, Event{Kind: Replace})
	require.False(t, f.Seen)
	require.NotZero(t, e.Node(2).PID())
	require.True(t, e.Node(2).Leaving())
}

// uncountedNetwork applies cuts but fails to count dropped packets.
type uncountedNetwork struct{ *fakeNetwork }

func (uncountedNetwork) Dropped() (uint64, error) { return 0, errors.New("nft") }

func TestUncountedCutIsRemoved(t *testing.T) {
	w := &fakeNetwork{}
	f := runFault(t.Context(), t, &Runner{Env: newFakeNodes(t), net: uncountedNetwork{w}}, Event{Kind: Halves})
	require.False(t, f.Seen)
	require.NotZero(t, w.most)
	require.Empty(t, w.cuts)
}
