package raft

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestConfigValidate(t *testing.T) {
	good := Config{NodeID: 1, Log: newMemLog(), Transport: loopbackTransport{}}
	require.NoError(t, good.Validate())
	for name, change := range map[string]func(*Config){
		"NodeID":              func(c *Config) { c.NodeID = 0 },
		"NodeID is":           func(c *Config) { c.NodeID = maxNodeID },
		"Log":                 func(c *Config) { c.Log = nil },
		"Transport":           func(c *Config) { c.Transport = nil },
		"TickInterval":        func(c *Config) { c.TickInterval = -1 },
		"HeartbeatTicks":      func(c *Config) { c.HeartbeatTicks = -1 },
		"ElectionTicks":       func(c *Config) { c.ElectionTicks = 1 },
		"MaxInflightBytes":    func(c *Config) { c.MaxInflightBytes = 1 },
		"MaxInflightMessages": func(c *Config) { c.MaxInflightMessages = -1 },
		"MaxInboxMessages":    func(c *Config) { c.MaxInboxMessages = -1 },
		"Workers":             func(c *Config) { c.Workers = -1 },
		"Appliers":            func(c *Config) { c.Appliers = -1 },
	} {
		c := good
		change(&c)
		require.ErrorContains(t, c.Validate(), name)
	}
}

// Linearizable reads depend on these etcd/raft options, so they must not change.
func TestCoreConfig(t *testing.T) {
	h, err := NewHost(Config{NodeID: 1, Log: newMemLog(), Transport: loopbackTransport{}})
	require.NoError(t, err)
	c := h.coreConfig(&Group{}, 0)
	require.True(t, c.AsyncStorageWrites)
	require.True(t, c.PreVote)
	require.True(t, c.CheckQuorum)
	require.True(t, c.DisableProposalForwarding)
	require.True(t, c.StepDownOnRemoval)
	require.False(t, c.DisableConfChangeValidation)
	require.Zero(t, c.ReadOnlyOption)
}

// preVoteCounter is a transport that counts pre-vote requests.
type preVoteCounter struct {
	loopbackTransport
	count *atomic.Int64
}

func (a preVoteCounter) Send(_ NodeID, msgs []GroupMessage) {
	for _, m := range msgs {
		if m.Message.GetType() == raftpb.MsgPreVote {
			a.count.Add(1)
		}
	}
}

func TestTicksComeFromTheClock(t *testing.T) {
	clk := clock.NewManual(time.Unix(0, 0))
	tr := preVoteCounter{loopbackTransport{newLoopback(), 1}, &atomic.Int64{}}
	h, err := NewHost(Config{
		NodeID:    1,
		Log:       newMemLog(),
		Transport: tr,
		Clock:     clk,
		Logger:    slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	_, err = h.AddGroup(GroupConfig{ID: 1, StateMachine: newMachine(1, 1, 2, 3)})
	require.NoError(t, err)
	h.Start()
	defer func() { require.NoError(t, h.Close()) }()
	require.Zero(t, tr.count.Load(), "no time has passed")
	testutil.Eventually(t, "election", func() bool {
		clk.Advance(100 * time.Millisecond)
		return tr.count.Load() > 0
	})
}

// A sole voter becomes leader without a tick, whether its group is added before or after Start.
func TestSoleVoterLeadsImmediately(t *testing.T) {
	clk := clock.NewManual(time.Unix(0, 0))
	tr := preVoteCounter{loopbackTransport{newLoopback(), 1}, &atomic.Int64{}}
	h, err := NewHost(Config{
		NodeID:    1,
		Log:       newMemLog(),
		Transport: tr,
		Clock:     clk,
		Logger:    slog.New(slog.DiscardHandler),
	})
	require.NoError(t, err)
	open := func(sm *machine) *Group {
		g, err := h.AddGroup(GroupConfig{ID: sm.group, StateMachine: sm})
		require.NoError(t, err)
		return g
	}
	add := func(id GroupID, voters ...uint64) *Group { return open(newMachine(id, voters...)) }
	joint := newMachine(7, 1)
	joint.durable.Conf.VotersOutgoing = []uint64{1, 2}
	joint.live = joint.durable.clone()
	groups := []*Group{add(1, 1)}
	others := []*Group{add(2, 1, 2), add(3, 2), open(joint)}
	h.Start()
	defer func() { require.NoError(t, h.Close()) }()
	groups, others = append(groups, add(4, 1)), append(others, add(5, 1, 2), add(6, 2))
	for _, g := range groups {
		testutil.Eventually(t, "leader", func() bool { return g.Status().Leading })
		_, _, err = g.Propose(t.Context(), []byte("alone"))
		require.NoError(t, err)
	}
	for _, g := range others {
		require.False(t, g.Status().Leading)
	}
	require.Zero(t, tr.count.Load())
}

// Ticks missed during a stall must not trigger an election.
func TestPendingTicksAreBounded(t *testing.T) {
	var b inbox
	for range 50 {
		b.addTick()
	}
	require.Equal(t, maxTicks, b.take().ticks)
}

func TestProposeCanceled(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, nil, nil)
		lead := c.leader(0)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, _, err := lead.Propose(ctx, []byte("never"))
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, ErrOutcomeUnknown)

		sm := c.loop.sms[lead.h.cfg.NodeID][0]
		before := len(sm.entries())
		for _, n := range c.nodes {
			if n != lead.h.cfg.NodeID {
				c.loop.setDown(n, true)
			}
		}
		ctx, cancel = context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		_, _, err = lead.Propose(ctx, []byte("perhaps"))
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		for _, n := range c.nodes {
			c.loop.setDown(n, false)
		}
		c.leader(0)
		require.GreaterOrEqual(t, len(sm.entries()), before)
	})
}

// A proposal that is canceled while in the inbox is never proposed.
func TestAbandonedBeforeProposed(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.elect(1, 0)
	g := m.nodes[1].group(0)
	w := g.newProposal([]byte("x"))
	require.True(t, g.inbox.addProposal(w, 1<<20))
	w.Abandon(context.Canceled)
	o := <-w.done
	require.ErrorIs(t, o.err, context.Canceled)
	require.NotErrorIs(t, o.err, ErrOutcomeUnknown)
	g.kick()
	m.settle()
	require.Empty(t, m.nodes[1].sms[0].entries())
}

// A proposal succeeds only if the applied entry has the term in which the proposal was made.
func TestProposalRequiresMatchingTerm(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.elect(1, 0)
	g := m.nodes[1].group(0)
	for _, c := range []struct {
		term uint64
		err  error
	}{
		{term: 2, err: nil},
		{term: 3, err: ErrOutcomeUnknown},
		{term: 1, err: ErrOutcomeUnknown},
	} {
		w := g.newProposal([]byte("x"))
		w.term = 2
		g.mu.waiters[w.id] = w
		g.resolveLocked(w.entry.GetData(), &raftpb.Entry{Index: new(uint64(9)), Term: &c.term}, "v")
		o := <-w.done
		require.ErrorIs(t, o.err, c.err)
	}
	// Another node's entry with the same proposal ID must not complete this node's proposal.
	w := g.newProposal([]byte("x"))
	w.term = 2
	g.mu.waiters[w.id] = w
	hdr := make([]byte, headerBytes)
	putHeader(hdr, w.id, 2)
	g.resolveLocked(hdr, &raftpb.Entry{Index: new(uint64(9)), Term: new(uint64(2))}, "v")
	require.Empty(t, w.done)
}

// The proposals of a batch share one Send per follower and complete independently.
func TestBatch(t *testing.T) {
	m := newManual(t, 3, 3, nil)
	m.elect(1, 0)
	m.elect(1, 1)
	m.elect(2, 2)
	n := m.nodes[1]
	var b Batch
	got := map[int]error{}
	for i, g := range []GroupID{0, 1, 2, 0} {
		b.Add(n.group(g), func(_ any, _ uint64, err error) { got[i] = err }, []byte("x"))
	}
	sends := n.host.count.sendCalls.Load()
	b.Submit()
	require.Equal(t, sends+2, n.host.count.sendCalls.Load())
	m.settle()
	require.Equal(t, map[int]error{0: nil, 1: nil, 2: ErrNotLeader, 3: nil}, got)
}

func TestOverload(t *testing.T) {
	m := newManual(t, 3, 1, func(c *Config) { c.MaxUncommittedBytes = 100; c.MaxMessageBytes = 100 })
	m.elect(1, 0)
	n := m.nodes[1]
	a, b := n.propose(0, "0123456789012345678901234567890123456789"),
		n.propose(0, "0123456789012345678901234567890123456789")
	require.ErrorIs(t, (<-b.done).err, ErrOverloaded)
	m.settle()
	require.NoError(t, (<-a.done).err)
	// If a batch exceeds the size limit, the leader still accepts the proposals that fit.
	g := n.group(0)
	ws := []*Proposal{n.propose(0, "01234567890123456789")}
	for range 3 {
		w := g.newProposal([]byte("01234567890123456789"))
		require.True(t, g.inbox.addProposal(w, 1<<20))
		ws = append(ws, w)
	}
	require.False(t, g.inbox.addProposal(g.newProposal(make([]byte, 10)), 100), "inbox is bounded too")
	g.kick()
	m.settle()
	var ok, over int
	for _, w := range ws {
		switch o := <-w.done; {
		case o.err == nil:
			ok++
		case errors.Is(o.err, ErrOverloaded):
			over++
		}
	}
	require.Equal(t, 2, ok)
	require.Equal(t, 2, over)
}

func TestInboxIsBounded(t *testing.T) {
	m := newManual(t, 2, 1, func(c *Config) { c.MaxInboxMessages = 3 })
	n := m.nodes[1]
	g := n.group(0)
	require.True(t, g.turn.acquire()) // keep the inbox from being processed
	msg := &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(),
		From: new(uint64(2)),
		To:   new(uint64(1)),
		Term: new(uint64(5)),
	}
	for range 5 {
		n.host.Step([]GroupMessage{{Message: msg}})
	}
	require.EqualValues(t, 2, n.host.Stats().DroppedFull)
}

func TestCloseFailsPendingRequests(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, nil, nil)
		lead := c.leader(0)
		for _, n := range c.nodes {
			c.loop.setDown(n, true)
		}
		errs := make(chan error, 1)
		go func() {
			_, _, err := lead.Propose(context.Background(), []byte("x"))
			errs <- err
		}()
		testutil.Eventually(t, "proposal", func() bool {
			lead.mu.Lock()
			defer lead.mu.Unlock()
			return len(lead.mu.waiters) == 1
		})
		require.NoError(t, lead.h.Close())
		err := <-errs
		require.ErrorIs(t, err, ErrOutcomeUnknown)
		require.ErrorIs(t, err, ErrClosed)
		_, _, err = lead.Propose(t.Context(), []byte("y"))
		require.ErrorIs(t, err, ErrClosed)
		require.NotErrorIs(t, err, ErrOutcomeUnknown)
		_, err = lead.ReadIndex(t.Context())
		require.ErrorIs(t, err, ErrClosed)
		require.ErrorIs(t, lead.TransferLeader(t.Context(), 2), ErrClosed)
		_, err = lead.h.AddGroup(GroupConfig{ID: 9, StateMachine: newMachine(9, 1)})
		require.ErrorIs(t, err, ErrClosed)
		sm := c.loop.sms[lead.h.cfg.NodeID][0]
		require.Zero(t, sm.serving)
	})
}

// An error in the log, state machine or etcd/raft stops the host, calls OnFatal once and fails all
// pending requests.
func TestFatal(t *testing.T) {
	boom := errors.New("boom")
	for name, broken := range map[string]func(*manualNode){
		"log":   func(n *manualNode) { n.log.failNext = boom },
		"state": func(n *manualNode) { n.sms[0].fail = boom },
		"core storage": func(n *manualNode) {
			n.group(0).storage.log = brokenLog{n.log, boom}
			n.group(0).storage.mu.last++ // force a read from the log store
		},
		"core": func(n *manualNode) {
			n.group(0).inbox.addOp(func(g *Group) { coreLogger{}.Panicf("core: %v", boom) })
		},
	} {
		t.Run(name, func(t *testing.T) {
			calls := 0
			m := newManual(t, 3, 2, func(c *Config) {
				was := c.Hooks.OnFatal
				c.Hooks.OnFatal = func(g GroupID, err error) { calls++; was(g, err) }
			})
			m.elect(1, 0)
			m.elect(1, 1)
			n := m.nodes[1]
			w := n.propose(0, "a")
			other := n.propose(1, "b")
			broken(n)
			m.settle()
			for range 20 {
				m.tick(1)
				m.settle()
			}
			require.Equal(t, 1, calls)
			require.ErrorContains(t, n.fatalErr, "boom")
			for _, w := range []*Proposal{w, other} {
				if o := <-w.done; o.err != nil {
					require.ErrorIs(t, o.err, ErrOutcomeUnknown)
				}
			}
			require.Zero(t, n.sms[0].serving)
			require.Zero(t, n.sms[1].serving)
			require.ErrorIs(t, (<-n.propose(1, "c").done).err, ErrClosed)
			require.ErrorContains(t, n.host.Close(), "boom")
		})
	}
}

type brokenLog struct {
	LogStore
	err error
}

func (l brokenLog) Entries(GroupID, uint64, uint64, uint64) ([]*raftpb.Entry, error) {
	return nil, l.err
}
func (l brokenLog) Term(GroupID, uint64) (uint64, error) { return 0, l.err }

// A blocked state machine does not block other groups.
func TestSlowGroup(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 1, 8, func(cfg *Config) { cfg.Appliers = 2 }, nil)
		slow := c.loop.sms[1][0]
		c.leader(0)
		block := make(chan struct{})
		unblock := sync.OnceFunc(func() { close(block) })
		t.Cleanup(unblock)
		slow.mu.Lock()
		slow.block = block
		slow.mu.Unlock()
		done := make(chan error, 1)
		go func() {
			_, _, err := c.group(1, 0).Propose(context.Background(), []byte("slow"))
			done <- err
		}()
		for g := GroupID(1); g < 8; g++ {
			_, _, err := c.leader(g).Propose(t.Context(), []byte("x"))
			require.NoError(t, err)
		}
		require.Empty(t, done)
		unblock()
		require.NoError(t, <-done)
	})
}

// A reconnected follower receives snapshots. A blocked snapshot installation in one group does not
// block the other groups on that node.
func TestLiveSnapshot(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 4, func(cfg *Config) { cfg.LogRetainEntries = 10; cfg.Appliers = 1 }, nil)
		for g := range GroupID(4) {
			c.leader(g)
		}
		var away NodeID = 3
		c.loop.setDown(away, true)
		for g := range GroupID(4) {
			for i := range 100 {
				proposeToLeader(t, c, g, fmt.Sprint(i))
			}
		}
		for _, n := range c.nodes {
			if n == away {
				continue
			}
			for g := range GroupID(4) {
				testutil.Eventually(t, "truncation", func() bool {
					c.loop.sms[n][g].flush()
					return c.group(n, g).Status().FirstIndex > 50
				})
			}
		}
		block := make(chan struct{})
		unblock := sync.OnceFunc(func() { close(block) })
		t.Cleanup(unblock)
		blocked := c.loop.sms[away][0]
		blocked.mu.Lock()
		blocked.block = block
		blocked.mu.Unlock()
		c.loop.setDown(away, false)
		for g := GroupID(1); g < 4; g++ {
			testutil.Eventually(t, "snapshot", func() bool { return len(c.loop.sms[away][g].entries()) >= 100 })
		}
		require.Less(t, len(blocked.entries()), 100)
		unblock()
		testutil.Eventually(t, "snapshot", func() bool { return len(blocked.entries()) >= 100 })
		require.NotZero(t, c.loop.hosts[away].Stats().SnapshotsInstalled)
	})
}

func proposeToLeader(t *testing.T, c *liveCluster, g GroupID, data string) {
	t.Helper()
	testutil.Eventually(t, "proposal applied", func() bool {
		for _, n := range c.nodes {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, _, err := c.group(n, g).Propose(ctx, []byte(data))
			cancel()
			if err == nil {
				return true
			}
		}
		return false
	})
}

func TestLiveTransfer(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, nil, nil)
		for range 5 {
			lead := c.leader(0)
			to := NodeID(1 + uint64(lead.h.cfg.NodeID)%3)
			require.NoError(t, lead.TransferLeader(t.Context(), to))
			require.Equal(t, to, lead.Status().Leader)
		}
		lead := c.leader(0)
		require.ErrorIs(t, lead.TransferLeader(t.Context(), 17), ErrTransfer)
	})
}

// Groups on the same node share syncs and Send calls.
func TestManyGroups(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const groups = 128
		c := startLive(t, 3, groups, nil, func(l *memLog) { l.syncDelay = time.Millisecond })
		var wg sync.WaitGroup
		var applied atomic.Int64
		for g := range GroupID(groups) {
			wg.Go(func() {
				for i := range 5 {
					proposeToLeader(t, c, g, fmt.Sprint(i))
					applied.Add(1)
				}
			})
		}
		wg.Wait()
		require.EqualValues(t, groups*5, applied.Load())
		s := c.loop.hosts[1].Stats()
		require.EqualValues(t, groups, s.Groups)
		require.Less(t, s.LogSyncs, s.LogEntries, "syncs should be batched")
		require.Less(t, s.SendCalls, s.MessagesOut, "messages should be batched")
	})
}

// The leader resends entries that the transport reports as lost.
func TestReportUnreachable(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	m.nodes[1].propose(0, "lost")
	for len(m.net) > 0 {
		m.drop(0)
	}
	n := m.nodes[1]
	n.host.ReportUnreachable(2)
	// Pipelining stops for node 2 but continues for node 3.
	n.group(0).mu.Lock()
	n.group(0).publishProgressLocked()
	n.group(0).mu.Unlock()
	for _, f := range n.group(0).Status().Followers {
		want := f.Match + 2
		if f.Node == 2 {
			want = f.Match + 1
		}
		require.Equal(t, want, f.Next, "node %d", f.Node)
	}
	m.tick(1)
	m.settle()
	require.Len(t, m.nodes[2].sms[0].entries(), 1)
}

// A ReadIndex call that is still waiting for a quorum fails when the leader steps down.
func TestReadEndsWithLeadership(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	r := m.nodes[1].read(0)
	for len(m.net) > 0 {
		m.drop(0)
	}
	tr := m.nodes[1].transfer(0, 2)
	m.settle()
	require.NoError(t, <-tr.done)
	require.Len(t, r.done, 1)
	require.ErrorIs(t, (<-r.done).err, ErrNotLeader)
}

func TestAddGroupTwice(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	_, err := m.nodes[1].host.AddGroup(GroupConfig{ID: 0, StateMachine: newMachine(0, 1)})
	require.ErrorContains(t, err, "group 0")
	_, err = m.nodes[1].host.AddGroup(GroupConfig{ID: 1})
	require.ErrorContains(t, err, "StateMachine")
	require.Nil(t, m.nodes[1].host.Group(1))
}

// A leader with a stalled disk transfers leadership.
func TestDiskStall(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 2, nil, nil)
		lead := c.leader(0)
		self := lead.h.cfg.NodeID
		gate := make(chan struct{})
		open := sync.OnceFunc(func() { close(gate) })
		t.Cleanup(open)
		c.logs[self].gate.Store(&gate)
		done := make(chan error, 1)
		go func() {
			_, _, err := lead.Propose(context.Background(), []byte("x"))
			done <- err
		}()
		testutil.Eventually(t, "another leader", func() bool {
			for _, n := range c.nodes {
				if _, err := c.group(n, 0).ReadIndex(t.Context()); n != self && err == nil {
					return true
				}
			}
			return false
		})
		require.ErrorIs(t, <-done, ErrOutcomeUnknown)
		require.NotZero(t, lead.h.Stats().DiskStalls)
		c.logs[self].gate.Store(nil)
		open()
		c.leader(0)
	})
}

// Removing a group under load fails its pending requests and stops its writes. Other groups
// continue, and the group can be added again.
func TestRemoveGroup(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		// The sync delay lets virtual time advance while the proposers loop.
		c := startLive(t, 1, 2, nil, func(l *memLog) { l.syncDelay = time.Millisecond })
		h := c.loop.hosts[1]
		g := c.leader(1)
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for {
					_, _, err := g.Propose(t.Context(), []byte("x"))
					if err != nil {
						if !errors.Is(err, ErrOutcomeUnknown) && !errors.Is(err, ErrClosed) && !errors.Is(err, ErrNotLeader) {
							t.Errorf("propose: %v", err)
						}
						return
					}
				}
			})
		}
		testutil.Eventually(t, "entries to be applied", func() bool { return g.Status().Applied > 5 })
		require.NoError(t, h.RemoveGroup(1))
		wrote, applied := g.Status().LastIndex, g.Status().Applied
		wg.Wait()
		require.Nil(t, h.Group(1))
		require.ErrorIs(t, h.RemoveGroup(1), ErrNoGroup)
		require.False(t, g.Status().Leading)
		other := c.leader(0)
		for range 20 {
			_, _, err := other.Propose(t.Context(), []byte("y"))
			require.NoError(t, err)
		}
		require.Equal(t, wrote, g.Status().LastIndex)
		require.Equal(t, applied, g.Status().Applied)
		_, err := g.ReadIndex(t.Context())
		require.ErrorIs(t, err, ErrClosed)
		require.Zero(t, c.loop.sms[1][1].serving)
		again, err := h.AddGroup(GroupConfig{ID: 1, StateMachine: c.loop.sms[1][1]})
		require.NoError(t, err)
		require.GreaterOrEqual(t, again.Status().Term, uint64(1))
	})
}

// RemoveGroup returns even if a concurrent snapshot installation fails.
func TestRemoveGroupWhileASnapshotFails(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, nil, nil)
		lead := c.leader(0)
		var to NodeID = 1
		if lead.h.cfg.NodeID == to {
			to = 2
		}
		h, g := c.loop.hosts[to], c.group(to, 0)
		m := g.sm.(*machine)
		hold := make(chan struct{})
		m.hold.Store(&hold)
		st := lead.Status()
		g.Step(&raftpb.Message{
			Type: raftpb.MsgSnap.Enum(),
			From: new(uint64(lead.h.cfg.NodeID)),
			To:   new(uint64(to)),
			Term: new(st.Term),
			Snapshot: &raftpb.Snapshot{Data: []byte("malformed"), Metadata: &raftpb.SnapshotMetadata{
				Index: new(uint64(1000)), Term: new(st.Term), ConfState: st.Conf,
			}},
		})
		synctest.Wait()
		g.mu.Lock()
		restored := g.mu.core.restored
		g.mu.Unlock()
		require.EqualValues(t, 1000, restored)
		done := make(chan error, 1)
		go func() { done <- h.RemoveGroup(0) }()
		testutil.Eventually(t, "removal to start", g.removed.Load)
		close(hold)
		testutil.Eventually(t, "RemoveGroup to return", func() bool { return len(done) == 1 })
		require.NoError(t, <-done)
	})
}

// A follower with a stalled disk does not block writes and catches up afterwards.
func TestFollowerStall(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 1, func(cfg *Config) { cfg.MaxInflightBytes, cfg.MaxMessageBytes = 1<<20, 256<<10 }, nil)
		lead := c.leader(0)
		slow := NodeID(1 + uint64(lead.h.cfg.NodeID)%3)
		gate := make(chan struct{})
		open := sync.OnceFunc(func() { close(gate) })
		t.Cleanup(open)
		c.logs[slow].gate.Store(&gate)
		const callers, each = 8, 40
		var group sync.WaitGroup
		errs := make(chan error, callers*each)
		for range callers {
			group.Go(func() {
				for range each {
					_, _, err := lead.Propose(t.Context(), make([]byte, 16<<10)) // 5 MiB in all
					errs <- err
				}
			})
		}
		group.Wait()
		close(errs)
		for err := range errs {
			require.NoError(t, err)
		}
		for _, f := range lead.Status().Followers {
			if f.Node == slow {
				require.Less(t, f.Match, lead.Status().Commit, "the stalled follower should be behind")
			}
		}
		c.logs[slow].gate.Store(nil)
		open()
		testutil.Eventually(t, "follower to catch up", func() bool {
			return c.group(slow, 0).Status().Applied >= lead.Status().Commit
		})
	})
}

// The buffer of a proposal is reused at once, which is safe only while etcd/raft copies the data.
func TestLogDoesNotAliasProposals(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.elect(1, 0)
	g := m.nodes[1].group(0)
	want := strings.Repeat("x", minPooledBytes)
	w := g.newProposal([]byte(want))
	buffer := w.entry.GetData()
	w.enqueue()
	g.kick()
	require.Nil(t, w.entry.GetData())
	clear(buffer)
	m.settle()
	require.Len(t, m.nodes[1].sms[0].entries(), 1)
	require.Equal(t, want, m.nodes[1].sms[0].entries()[0].Data)
}
