package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

const idleGroups = 24

// startIdle returns a cluster of quiesced groups whose leaders are spread over the nodes.
func startIdle(t *testing.T, nodes int, conf func(*Config)) *manualCluster {
	m := newManual(t, nodes, idleGroups, func(c *Config) {
		c.QuiesceTicks = 3
		if conf != nil {
			conf(c)
		}
	})
	for _, g := range m.groups {
		m.elect(idleLeader(m, g), g)
		m.nodes[idleLeader(m, g)].propose(g, "first")
	}
	m.rounds(6)
	m.requireQuiesced()
	return m
}

func idleLeader(m *manualCluster, g GroupID) NodeID {
	return NodeID(1 + uint64(g)%uint64(len(m.nodes)))
}

// rounds ticks all nodes together n times and runs the cluster until it is idle after each tick.
func (m *manualCluster) rounds(n int) {
	for range n {
		for _, id := range m.ids() {
			m.tick(id)
		}
		m.settle()
		m.trace = nil
	}
}

func (m *manualCluster) up() (up []*manualNode) {
	for _, id := range m.ids() {
		if n := m.nodes[id]; n.host != nil {
			up = append(up, n)
		}
	}
	return up
}

func (m *manualCluster) requireQuiesced() {
	m.t.Helper()
	for _, n := range m.up() {
		for _, g := range m.groups {
			require.True(m.t, n.group(g).Status().Quiesced, "group %d on node %d", g, n.id)
		}
	}
	require.Empty(m.t, m.violations)
}

// leads returns the leader that all running nodes agree on, or 0.
func (m *manualCluster) leads(g GroupID) NodeID {
	up := m.up()
	l := up[0].group(g).Status().Leader
	for _, n := range up {
		if n.group(g).Status().Leader != l {
			return 0
		}
	}
	return l
}

func (m *manualCluster) term(g GroupID) (term uint64) {
	for _, n := range m.up() {
		term = max(term, n.group(g).Status().Term)
	}
	return term
}

// requireProgress checks that the group can apply a new proposal.
func (m *manualCluster) requireProgress(g GroupID) {
	m.t.Helper()
	w := m.nodes[m.leads(g)].propose(g, "more")
	m.settle()
	select {
	case o := <-w.done:
		require.NoError(m.t, o.err, "group %d", g)
	default:
		m.t.Fatalf("group %d makes no progress", g)
	}
}

// cuts returns a filter that drops packets from one node to another. Zero matches any node.
func cuts(from, to NodeID) func(packet) bool {
	return func(p packet) bool { return (from == 0 || p.from == from) && (to == 0 || p.to == to) }
}

// With all groups quiesced, the only activity is one heartbeat to each peer per tick.
func TestQuiescedGroupsDoNoWork(t *testing.T) {
	const nodes, ticks = 3, 1000
	m := startIdle(t, nodes, nil)
	type cost struct{ messages, calls, batches, beats, terms, leaders, ticks, wakes uint64 }
	costs := func(n *manualNode) cost {
		s := n.host.Stats()
		c := cost{s.MessagesOut, s.SendCalls, s.LogBatches, s.NodeHeartbeatsOut, s.TermChanges, s.LeaderStarts, 0, s.Wakes}
		for _, g := range m.groups {
			c.ticks += n.group(g).mu.core.ticks
		}
		require.Equal(t, idleGroups, s.Quiesced)
		return c
	}
	before := map[NodeID]cost{}
	for id, n := range m.nodes {
		before[id] = costs(n)
	}
	m.rounds(ticks)
	m.requireQuiesced()
	for id, n := range m.nodes {
		want := before[id]
		want.beats += (nodes - 1) * ticks
		require.Equal(t, want, costs(n), "node %d", id)
		require.Equal(t, n.host.Stats().NodeHeartbeatsIn, want.beats)
		for _, g := range m.groups {
			for _, f := range n.group(g).Status().Followers {
				require.True(t, f.Active, "group %d: node %d", g, f.Node)
			}
			// A tick queued before the group quiesced is ignored.
			n.group(g).inbox.addTick()
			n.group(g).kick()
			require.Empty(t, m.net)
		}
	}
}

// Followers that wake without their leader, as when a client cannot reach it, must not replace it.
func TestWokenFollowersKeepTheLeader(t *testing.T) {
	m := startIdle(t, 3, nil)
	terms := map[GroupID]uint64{}
	for _, g := range m.groups {
		terms[g] = m.term(g)
		for id, n := range m.nodes {
			switch {
			case id == idleLeader(m, g):
			case g%4 == 0:
				n.propose(g, "misdirected")
			case g%4 == 1:
				n.read(g)
			default:
				const removed = 9
				preVote := &raftpb.Message{
					Type: raftpb.MsgPreVote.Enum(),
					From: new(uint64(removed)),
					To:   new(uint64(id)),
					Term: new(terms[g] + 1),
				}
				n.host.Step([]GroupMessage{{Group: g, Message: preVote}})
			}
		}
	}
	m.rounds(4 * m.nodes[1].host.cfg.ElectionTicks)
	for _, g := range m.groups {
		require.Equal(t, terms[g], m.term(g), "group %d", g)
		require.Equal(t, idleLeader(m, g), m.leads(g), "group %d", g)
	}
	m.requireQuiesced()
}

// A leader can receive its followers' agreements in one batch with the news that they have woken.
func TestWokenFollowersWithdrawAgreement(t *testing.T) {
	// A follower's first response agrees, and its second one withdraws.
	for _, senders := range [][]uint64{{2, 3, 2, 3}, {2, 2, 3}} {
		m := startIdle(t, 3, nil)
		const g = 0
		leader := m.nodes[idleLeader(m, g)]
		group := leader.group(g)
		leader.propose(g, "wake")
		m.settle()
		for group.mu.quiesce.offer == 0 {
			m.settle()
			m.tick(leader.id)
		}
		marks := map[uint64]uint64{2: group.mu.quiesce.offer, 3: group.mu.quiesce.offer}
		var batch []GroupMessage
		for _, from := range senders {
			batch = append(batch, GroupMessage{Group: g, Quiesce: marks[from], Message: &raftpb.Message{
				Type: raftpb.MsgHeartbeatResp.Enum(),
				From: new(from),
				To:   new(uint64(leader.id)),
				Term: new(m.term(g)),
			}})
			marks[from] = 0
		}
		leader.host.Step(batch)
		require.False(t, group.Status().Quiesced, "responses from %v", senders)
	}
}

// A failed host stops sending heartbeats, so its groups elect new leaders.
func TestFailedHostStopsHeartbeats(t *testing.T) {
	m := startIdle(t, 3, nil)
	m.nodes[1].host.fail(m.nodes[1].group(0), errors.New("disk failed"))
	m.rounds(12 * m.nodes[2].host.cfg.ElectionTicks) // votes may be split a few times
	for _, g := range m.groups {
		leads := 0
		for _, n := range []*manualNode{m.nodes[2], m.nodes[3]} {
			if n.group(g).Status().Leading {
				leads++
			}
		}
		require.Equal(t, 1, leads, "group %d", g)
	}
}

// When a node dies, the quiesced groups it led hold staggered elections after the usual timeout.
// The other leaders mark it inactive.
func TestQuiescedElectWhenNodeDies(t *testing.T) {
	m := startIdle(t, 3, nil)
	election := m.nodes[1].host.cfg.ElectionTicks
	terms := map[GroupID]uint64{}
	for _, g := range m.groups {
		terms[g] = m.term(g)
	}
	m.nodes[1].crash(0)
	m.rounds(election - 1)
	m.requireQuiesced()
	m.rounds(1)
	for _, g := range m.groups {
		require.False(t, m.nodes[2].group(g).Status().Quiesced && idleLeader(m, g) != 3, "group %d relies on node 1", g)
	}
	// elected[n] is the first tick at which a total of n elections had been won.
	elected := map[int]int{}
	for tick := election + 1; tick < 12*election; tick++ { // votes may be split a few times
		m.rounds(1)
		done := 0
		for _, g := range m.groups {
			if l := m.leads(g); l > 1 && m.term(g) > terms[g] {
				done++
			}
		}
		if _, ok := elected[done]; !ok {
			elected[done] = tick
		}
	}
	require.Contains(t, elected, idleGroups/3, "not all groups elected a leader: %v", elected)
	require.Greater(t, len(elected), 1, "elections were not staggered: %v", elected)
	m.rounds(election)
	for _, g := range m.groups {
		if idleLeader(m, g) != 1 {
			require.Equal(t, idleLeader(m, g), m.leads(g), "group %d keeps its leader", g)
			require.Equal(t, terms[g], m.term(g), "group %d", g)
		}
		for _, f := range m.nodes[m.leads(g)].group(g).Status().Followers {
			require.Equal(t, f.Node != 1, f.Active, "group %d: node %d", g, f.Node)
		}
		m.requireProgress(g)
	}
	require.NoError(t, m.nodes[1].start())
	m.rounds(2 * election)
	m.requireQuiesced()
}

// A quiesced leader marks a dead follower inactive at the same tick as an awake leader would.
func TestQuiescedFollowerInactive(t *testing.T) {
	m := startIdle(t, 3, nil)
	election := m.nodes[1].host.cfg.ElectionTicks
	active := func() bool {
		for _, f := range m.nodes[1].group(0).Status().Followers {
			if f.Node == 3 {
				return f.Active
			}
		}
		return false
	}
	m.nodes[3].crash(0)
	for i := range election {
		require.True(t, active(), "silent for %d ticks of %d", i, election)
		m.rounds(1)
	}
	m.rounds(1)
	require.False(t, active())
}

// If a group quiesces on a recovered follower's first response, that follower must still be
// reported as active.
func TestQuiescedFollowerActiveAgain(t *testing.T) {
	m := startIdle(t, 3, nil)
	m.cut = func(p packet) bool { return p.from == 3 }
	m.rounds(2 * m.nodes[1].host.cfg.ElectionTicks)
	m.cut = func(p packet) bool { return p.from == 3 && p.beat == nil }
	m.rounds(1)
	m.cut = nil
	m.rounds(3 * m.nodes[1].host.cfg.ElectionTicks)
	m.requireQuiesced()
	for _, g := range m.groups {
		for _, f := range m.nodes[m.leads(g)].group(g).Status().Followers {
			require.True(t, f.Active, "group %d: node %d", g, f.Node)
		}
	}
}

// Quiesced groups detect a node's restart, however short, and reestablish their leaders.
func TestQuiescedNodeRestarts(t *testing.T) {
	m := startIdle(t, 3, nil)
	election := m.nodes[1].host.cfg.ElectionTicks
	terms := map[GroupID]uint64{}
	for _, g := range m.groups {
		terms[g] = m.term(g)
	}
	m.nodes[1].crash(0)
	require.NoError(t, m.nodes[1].start())
	// Drop node 1's pre-votes, so that only its heartbeats can reveal the restart.
	m.cut = func(p packet) bool { return p.kind() == "MsgPreVote" && p.from == 1 }
	m.rounds(3)
	for _, g := range m.groups {
		if l := idleLeader(m, g); l != 1 {
			require.Equal(t, l, m.nodes[1].group(g).Status().Leader, "group %d: the restarted node should know the leader", g)
			require.Equal(t, terms[g], m.term(g), "group %d", g)
		}
		for _, n := range m.up() {
			if idleLeader(m, g) == 1 {
				require.False(t, n.group(g).Status().Quiesced, "group %d lost its leader and should be awake on node %d", g, n.id)
			}
		}
	}
	m.rounds(3 * election)
	m.cut = nil
	for _, g := range m.groups {
		require.NotZero(t, m.leads(g), "group %d", g)
		m.requireProgress(g)
	}
	m.rounds(2 * election)
	m.requireQuiesced()
}

// Quiesced groups handle one-way and two-way partitions like awake groups, and quiesce again after
// the network heals.
func TestQuiescedPartitions(t *testing.T) {
	for _, c := range []struct {
		name     string
		cut      func(packet) bool
		stays    []NodeID // nodes that must remain leaders in the same term
		inactive map[NodeID]NodeID
	}{
		{
			name:     "one direction of one link",
			cut:      cuts(1, 2),
			stays:    []NodeID{1, 2, 3},
			inactive: map[NodeID]NodeID{1: 2, 2: 1},
		},
		{name: "node cannot receive", cut: cuts(0, 1), stays: []NodeID{2, 3}, inactive: map[NodeID]NodeID{2: 1, 3: 1}},
		{name: "node cannot send", cut: cuts(1, 0), stays: []NodeID{2, 3}, inactive: map[NodeID]NodeID{2: 1, 3: 1}},
		{
			name: "node isolated",
			cut: func(p packet) bool {
				return p.from == 1 || p.to == 1
			},
			stays:    []NodeID{2, 3},
			inactive: map[NodeID]NodeID{2: 1, 3: 1},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := startIdle(t, 3, nil)
			election := m.nodes[1].host.cfg.ElectionTicks
			terms := map[GroupID]uint64{}
			for _, g := range m.groups {
				terms[g] = m.term(g)
			}
			m.cut = c.cut
			// Allow time for the leader to wake and step down, and for the followers to campaign.
			m.rounds(7 * election)
			leadersOf := func(g GroupID) (leads []NodeID) {
				for _, n := range m.up() {
					if n.group(g).Status().Leading {
						leads = append(leads, n.id)
					}
				}
				return leads
			}
			// Election timeouts are random, so votes may split a few times.
			settled := func(g GroupID) bool { return slices.Contains(c.stays, idleLeader(m, g)) || len(leadersOf(g)) == 1 }
			for n := 0; n < 20 && !allOf(m.groups, settled); n++ {
				m.rounds(election)
			}
			for _, g := range m.groups {
				was := idleLeader(m, g)
				if !slices.Contains(c.stays, was) {
					leads := leadersOf(g)
					require.Len(t, leads, 1, "group %d", g)
					require.NotEqual(t, was, leads[0], "group %d", g)
					continue
				}
				st := m.nodes[was].group(g).Status()
				require.True(t, st.Leading, "group %d keeps its leader", g)
				require.Equal(t, terms[g], st.Term, "group %d", g)
				for _, f := range st.Followers {
					require.Equal(t, c.inactive[was] != f.Node, f.Active, "group %d, led by node %d: node %d", g, was, f.Node)
				}
				w := m.nodes[was].propose(g, "meanwhile")
				m.settle()
				require.NoError(t, (<-w.done).err)
			}
			m.cut = nil
			m.rounds(4 * election)
			for _, g := range m.groups {
				require.NotZero(t, m.leads(g), "group %d", g)
			}
			m.requireQuiesced()
			for _, g := range m.groups {
				m.requireProgress(g)
			}
		})
	}
}

func allOf[T any](xs []T, f func(T) bool) bool {
	return !slices.ContainsFunc(xs, func(x T) bool { return !f(x) })
}

// A follower that does not agree to quiesce keeps receiving group heartbeats.
func TestQuiesceNeedsAll(t *testing.T) {
	for name, old := range map[string]func(*manualCluster){
		"unmarked responses": func(m *manualCluster) {
			m.cut = func(p packet) bool {
				if p.beat == nil && p.from == 3 && p.gm.Quiesce != 0 {
					p.gm.Quiesce = 0
					m.nodes[p.to].host.Step([]GroupMessage{p.gm})
					return true
				}
				return p.beat != nil && p.from == 3
			}
		},
		"quiescence disabled": func(m *manualCluster) {
			m.conf = func(c *Config) { c.QuiesceTicks = 0 }
			m.nodes[3].crash(0)
			require.NoError(m.t, m.nodes[3].start())
			m.conf = nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := startIdle(t, 3, nil)
			old(m)
			m.rounds(50)
			terms := map[GroupID]uint64{}
			got := map[GroupID]int{}
			for _, g := range m.groups {
				terms[g] = m.term(g)
			}
			inner := m.cut
			m.cut = func(p packet) bool {
				if p.kind() == "MsgHeartbeat" && p.to == 3 {
					got[p.gm.Group]++
				}
				return inner != nil && inner(p)
			}
			m.rounds(50)
			for _, g := range m.groups {
				require.Equal(t, terms[g], m.term(g), "group %d", g)
				require.NotZero(t, m.leads(g), "group %d", g)
				if l := m.leads(g); l != 3 {
					require.Equal(t, 50, got[g], "group %d", g)
					require.False(t, m.nodes[l].group(g).Status().Quiesced, "group %d", g)
				}
				require.False(t, m.nodes[3].group(g).Status().Quiesced, "group %d", g)
				m.requireProgress(g)
			}
		})
	}
}

// Any unfinished work keeps a group awake.
func TestBusyGroupsTick(t *testing.T) {
	awake := func(t *testing.T, m *manualCluster, ticks int, why string) {
		t.Helper()
		m.rounds(ticks)
		require.False(t, m.nodes[1].group(0).Status().Quiesced, why)
		require.Empty(t, m.violations)
	}
	t.Run("lagging follower", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.to == 2 && p.kind() == "MsgApp" }
		m.nodes[1].propose(0, "x")
		awake(t, m, 20, "node 2 lacks the entry")
		m.cut = nil
		m.rounds(20)
		m.requireQuiesced()
	})
	t.Run("intermittent writes", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		for i := range 10 {
			m.nodes[1].propose(0, "x")
			m.settle()
			m.rounds(1)
			require.False(t, m.nodes[1].group(0).Status().Quiesced, "tick %d", i)
		}
	})
	t.Run("write during the handshake", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		n := m.nodes[1]
		n.propose(0, "x")
		m.settle()
		m.rounds(2)
		m.tick(1)
		m.cut = func(p packet) bool { return p.kind() == "MsgApp" }
		n.propose(0, "y")
		m.settle()
		require.False(t, n.group(0).Status().Quiesced)
		m.cut = nil
		m.rounds(20)
		m.requireQuiesced()
	})
	t.Run("lost acknowledgment", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.from == 2 && p.kind() == "MsgAppResp" }
		m.nodes[1].propose(0, "x")
		awake(t, m, 20, "node 2 has not acknowledged the entry")
		m.cut = nil
		m.rounds(20)
		m.requireQuiesced()
	})
	t.Run("responses from different rounds", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.nodes[1].propose(0, "x")
		m.settle()
		for i := range 8 {
			dropped := NodeID(2 + i%2)
			m.cut = func(p packet) bool { return p.from == dropped && p.kind() == "MsgHeartbeatResp" }
			m.rounds(1)
			require.False(t, m.nodes[1].group(0).Status().Quiesced, "tick %d", i)
		}
		m.cut = nil
		m.rounds(1)
		m.requireQuiesced()
	})
	t.Run("failing leadership transfer", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.kind() == "MsgTimeoutNow" }
		w := m.nodes[1].transfer(0, 2)
		awake(t, m, 15, "the transfer is pending")
		m.rounds(6)
		require.ErrorIs(t, <-w.done, ErrTransfer)
		m.rounds(4)
		m.requireQuiesced()
	})
	t.Run("follower in probe state", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.to == 2 && p.kind() == "MsgApp" }
		m.nodes[1].host.ReportUnreachable(2)
		awake(t, m, 20, "appends to node 2 are dropped")
		m.cut = nil
		m.rounds(20)
		m.requireQuiesced()
	})
	t.Run("unapplied entry", func(t *testing.T) {
		m := startIdle(t, 1, nil)
		n := m.nodes[1]
		w := n.propose(0, "x")
		for n.write() {
		}
		w.Abandon(context.Canceled)
		for range 20 {
			m.tick(1)
		}
		require.Equal(t, n.group(0).Status().Commit, n.group(0).Status().Applied+1)
		require.False(t, n.group(0).Status().Quiesced)
		m.rounds(5)
		m.requireQuiesced()
	})
	t.Run("unconfirmed read", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.kind() == "MsgHeartbeatResp" && len(p.gm.Message.GetContext()) > 0 }
		r := m.nodes[1].read(0)
		awake(t, m, 8, "the read is pending")
		m.cut = nil
		m.rounds(20)
		require.NoError(t, (<-r.done).err)
		m.requireQuiesced()
	})
	t.Run("missing node heartbeats", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		m.cut = func(p packet) bool { return p.beat != nil && p.from == 2 && p.to == 1 }
		awake(t, m, 20, "heartbeats from node 2 are dropped")
		m.cut = func(p packet) bool { return p.beat != nil && p.from == 1 && p.to == 2 }
		awake(t, m, 20, "heartbeats to node 2 are dropped")
		require.Equal(t, NodeID(1), m.leads(0))
	})
	t.Run("stalled disk", func(t *testing.T) {
		m := startIdle(t, 3, nil)
		h := m.nodes[1].host
		m.cut = func(p packet) bool { return p.kind() == "MsgTimeoutNow" }
		m.clock.Advance(h.cfg.TickInterval)
		h.writer.busySince.Store(m.clock.Now().UnixNano())
		m.clock.Advance(time.Duration(h.cfg.ElectionTicks+1) * h.cfg.TickInterval)
		m.tick(1)
		h.writer.busySince.Store(0)
		m.settle()
		awake(t, m, 8, "a leadership transfer is in progress")
		m.rounds(4)
		m.requireQuiesced()

		m.cut = nil
		h.writer.busySince.Store(m.clock.Now().UnixNano())
		m.clock.Advance(time.Duration(h.cfg.ElectionTicks+1) * h.cfg.TickInterval)
		m.tick(1)
		h.writer.busySince.Store(0)
		m.settle()
		require.NotEqual(t, NodeID(1), m.leads(0), "leadership should move to a healthy node")
		m.rounds(20)
		m.requireQuiesced()
	})
}

// A single-replica group quiesces without a handshake.
func TestQuiesceSingleReplica(t *testing.T) {
	m := startIdle(t, 1, nil)
	before := m.nodes[1].host.Stats()
	m.rounds(100)
	require.Equal(t, before, m.nodes[1].host.Stats())
	m.requireProgress(0)
	require.False(t, m.nodes[1].group(0).Status().Quiesced)
}

// The log is truncated even if the applied state becomes durable only after the group quiesces.
func TestQuiescedLogIsTruncated(t *testing.T) {
	m := startIdle(t, 3, func(c *Config) { c.LogRetainEntries = 2 })
	n := m.nodes[1]
	for i := range 10 {
		n.propose(0, fmt.Sprint(i))
		m.settle()
	}
	m.rounds(20)
	m.requireQuiesced()
	first := n.group(0).Status().FirstIndex
	n.sms[0].flush()
	for range truncateEveryTicks {
		m.tick(1)
	}
	for n.truncate() || n.write() {
	}
	require.Greater(t, n.group(0).Status().FirstIndex, first)
	require.True(t, n.group(0).Status().Quiesced)
}

// A follower stays awake if the leader's offer to quiesce (GroupMessage.Quiesce) is invalid.
func TestQuiesceMarksAreChecked(t *testing.T) {
	m := startIdle(t, 3, nil)
	n := m.nodes[2]
	st := n.group(0).Status()
	step := func(typ raftpb.MessageType, from NodeID, term, commit, mark uint64) bool {
		n.host.Step([]GroupMessage{{Group: 0, Quiesce: mark, Message: &raftpb.Message{
			Type:   typ.Enum(),
			From:   new(uint64(from)),
			To:     new(uint64(2)),
			Term:   &term,
			Commit: &commit,
		}}})
		m.net = nil
		return n.group(0).Status().Quiesced
	}
	require.True(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.Commit))
	require.False(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.Commit+1), "mark past the end of the log")
	require.False(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, 1), "stale mark")
	require.True(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.Commit))
	require.False(t, step(raftpb.MsgHeartbeatResp, 3, st.Term, 0, st.Commit), "response sent to a follower")
	require.True(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.Commit))
	require.False(t, step(raftpb.MsgHeartbeat, 3, st.Term-1, st.Commit, st.Commit), "mark from a deposed leader")
	require.False(t, step(raftpb.MsgPreVote, 3, st.Term+1, 0, st.Commit), "mark on a pre-vote")

	// Append an uncommitted entry.
	n.host.Step([]GroupMessage{{Group: 0, Message: &raftpb.Message{
		Type:    raftpb.MsgApp.Enum(),
		From:    new(uint64(1)),
		To:      new(uint64(2)),
		Term:    &st.Term,
		Commit:  &st.Commit,
		Index:   &st.LastIndex,
		LogTerm: &st.Term,
		Entries: []*raftpb.Entry{{Index: new(st.LastIndex + 1), Term: &st.Term}},
	}}})
	for n.write() {
	}
	require.Equal(t, st.LastIndex+1, n.group(0).Status().LastIndex)
	require.False(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.Commit), "mark before the end of the log")
	require.False(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.Commit, st.LastIndex+1), "mark on an uncommitted entry")
	require.True(t, step(raftpb.MsgHeartbeat, 1, st.Term, st.LastIndex+1, st.LastIndex+1))

	// A candidate stays awake even if it has just received a valid offer to quiesce.
	g := n.group(0)
	require.True(t, g.inbox.addMessage(GroupMessage{Quiesce: st.LastIndex + 1, Message: &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		From:   new(uint64(1)),
		To:     new(uint64(2)),
		Term:   &st.Term,
		Commit: new(st.LastIndex + 1),
	}}, 1))
	g.inbox.addOp(func(g *Group) { _ = g.core.Campaign() })
	g.kick()
	require.False(t, g.Status().Quiesced)
}

func TestLiveQuiesce(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startLive(t, 3, 4, func(cfg *Config) { cfg.QuiesceTicks = 2 }, nil)
		quiesced := func() bool {
			for _, n := range c.nodes {
				if c.loop.hosts[n].Stats().Quiesced < 4 {
					return false
				}
			}
			return true
		}
		for round := range 3 {
			for g := range GroupID(4) {
				lead := c.leader(g)
				_, _, err := lead.Propose(t.Context(), []byte("x"))
				require.NoError(t, err, "round %d", round)
				if round == 1 {
					to := 1 + lead.h.cfg.NodeID%3
					require.NoError(t, lead.TransferLeader(t.Context(), to))
				}
			}
			testutil.Eventually(t, "groups to quiesce", quiesced)
		}
		gone := c.group(1, 0).Status().Leader
		for _, n := range c.nodes {
			if n != gone {
				continue
			}
			c.loop.setDown(n, true)
		}
		testutil.Eventually(t, "another leader", func() bool {
			for _, n := range c.nodes {
				if n != gone && c.group(n, 0).Status().Leading {
					_, _, err := c.group(n, 0).Propose(t.Context(), []byte("y"))
					return err == nil
				}
			}
			return false
		})
		c.loop.setDown(gone, false)
		testutil.Eventually(t, "groups to quiesce again", quiesced)
	})
}
