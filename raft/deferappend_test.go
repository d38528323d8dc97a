package raft

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// newDeferringCluster returns a cluster led by node 1 with deferred appends enabled. All latencies
// are equal, so the followers with the lowest IDs form the quorum.
func newDeferringCluster(t *testing.T, nodes int) (*manualCluster, *manualNode) {
	m := newManual(t, nodes, 1, func(c *Config) { c.CommitDelay, c.AppendDelay = 1, 1 })
	m.elect(1, 0)
	return m, m.nodes[1]
}

// entriesTo returns the indexes of the entries in flight to a node.
func (m *manualCluster) entriesTo(to NodeID) (indexes []uint64) {
	for _, p := range m.net {
		if p.to != to || p.gm.Message.GetType() != raftpb.MsgApp {
			continue
		}
		for _, e := range p.gm.Message.GetEntries() {
			indexes = append(indexes, e.GetIndex())
		}
	}
	return indexes
}

// runTo runs the leader and the given nodes until they are idle, without firing timers.
func (m *manualCluster) runTo(nodes ...NodeID) {
	nodes = append(nodes, 1)
	in := func(id NodeID) bool {
		for _, n := range nodes {
			if n == id {
				return true
			}
		}
		return false
	}
	for busy := true; busy; {
		busy = false
		for i := 0; i < len(m.net); {
			if in(m.net[i].to) && in(m.net[i].from) {
				m.deliver(i)
				busy = true
			} else {
				i++
			}
		}
		for _, id := range nodes {
			for n := m.nodes[id]; n.work() || n.write() || n.apply(); {
				busy = true
			}
		}
	}
}

func (m *manualCluster) applied(id NodeID) uint64 { return m.nodes[id].group(0).Status().Applied }

// A single proposal goes only to a quorum. The other followers later receive one merged append with
// the latest commit index.
func TestDeferredAppend(t *testing.T) {
	for _, c := range []struct {
		nodes            int
		chosen, deferred []NodeID
	}{
		{3, []NodeID{2}, []NodeID{3}},
		{4, []NodeID{2, 3}, []NodeID{4}},
		{5, []NodeID{2, 3}, []NodeID{4, 5}},
	} {
		m, leader := newDeferringCluster(t, c.nodes)
		before := m.applied(1)
		for i := range uint64(3) {
			leader.propose(0, "a")
			for _, n := range c.chosen {
				require.Equal(t, []uint64{before + i + 1}, m.entriesTo(n), "cluster size %d, node %d", c.nodes, n)
			}
			for _, n := range c.deferred {
				require.Empty(t, m.entriesTo(n), "cluster size %d, node %d", c.nodes, n)
			}
			m.runTo(c.chosen...)
			require.Equal(t, before+i+1, m.applied(1), "cluster size %d", c.nodes)
		}
		require.True(t, leader.host.flushAppends())
		for _, n := range c.deferred {
			require.Equal(t, []uint64{before + 1, before + 2, before + 3}, m.entriesTo(n))
		}
		require.Len(t, m.net, len(c.deferred), "want one append per follower")
		m.runTo(c.deferred...)
		for _, n := range c.deferred {
			require.Equal(t, before+3, m.applied(n), "the append should carry the commit index")
		}
		require.False(t, leader.host.flushAppends())
		m.settle()
		require.Empty(t, m.violations)
	}
}

// If the chosen follower does not respond, the timer sends the append to the other one, which is
// chosen from then on.
func TestDeferredAppendFollowerFailure(t *testing.T) {
	m, leader := newDeferringCluster(t, 3)
	before := m.applied(1)
	leader.propose(0, "a")
	m.runTo()
	require.Equal(t, before, m.applied(1), "no follower has acknowledged the entry")
	require.True(t, leader.host.flushAppends())
	m.runTo(3)
	require.Equal(t, before+1, m.applied(1))

	leader.propose(0, "b")
	require.Contains(t, m.entriesTo(3), before+2, "node 3 should now be chosen")
	m.runTo(3)
	require.Equal(t, before+2, m.applied(1))
	m.settle()
	require.Equal(t, before+2, m.applied(2))
	require.Empty(t, m.violations)
}

// A second in-flight proposal flushes the deferred append and is not deferred itself.
func TestDeferredAppendUnderLoad(t *testing.T) {
	m, leader := newDeferringCluster(t, 3)
	before := m.applied(1)
	leader.propose(0, "a")
	require.Empty(t, m.entriesTo(3))
	leader.propose(0, "b")
	require.Equal(t, []uint64{before + 1, before + 2}, m.entriesTo(2))
	require.Equal(t, []uint64{before + 1, before + 2}, m.entriesTo(3))
	m.runTo(2, 3)
	require.Equal(t, before+2, m.applied(1))
	m.settle()
	require.Empty(t, m.violations)
}

func TestDeferredAppendFlushTriggers(t *testing.T) {
	for name, do := range map[string]func(m *manualCluster, leader *manualNode){
		"heartbeat": func(m *manualCluster, leader *manualNode) { leader.host.tick() },
		"loss":      func(m *manualCluster, leader *manualNode) { leader.host.ReportUnreachable(2) },
		"transfer":  func(m *manualCluster, leader *manualNode) { leader.transfer(0, 3) },
	} {
		t.Run(name, func(t *testing.T) {
			m, leader := newDeferringCluster(t, 3)
			leader.propose(0, "a")
			require.Empty(t, m.entriesTo(3))
			do(m, leader)
			require.Len(t, m.entriesTo(3), 1)
			for i, p := range m.net {
				if p.to == 3 {
					require.Equal(t, raftpb.MsgApp, m.net[i].gm.Message.GetType(), "the deferred append must be sent first")
					break
				}
			}
			m.settle()
			require.Empty(t, m.violations)
		})
	}
}

// A leader that steps down discards its deferred appends.
func TestDeferredAppendDroppedOnStepDown(t *testing.T) {
	m, leader := newDeferringCluster(t, 3)
	leader.propose(0, "a")
	require.Empty(t, m.entriesTo(3))
	m.net = nil // drop the append to node 2 as well
	term := leader.group(0).Status().Term + 1
	leader.host.Step([]GroupMessage{{Message: &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(2)), To: new(uint64(1)), Term: &term,
	}}})
	require.False(t, leader.group(0).Status().Leading)
	leader.host.flushAppends()
	require.Empty(t, m.entriesTo(3))
}

// A deferred append does not grow beyond MaxMessageBytes.
func TestDeferredAppendSizeLimit(t *testing.T) {
	m := newManual(t, 3, 1, func(c *Config) { c.CommitDelay, c.AppendDelay, c.MaxMessageBytes = 1, 1, 100 })
	m.elect(1, 0)
	leader, before := m.nodes[1], m.applied(1)
	for range 2 { // each entry has 16 + 40 bytes
		leader.propose(0, "0123456789012345678901234567890123456789")
		m.runTo(2)
	}
	require.Equal(t, before+2, m.applied(1))
	require.Equal(t, []uint64{before + 1, before + 2}, m.entriesTo(3))
	m.settle()
	require.Empty(t, m.violations)
}

// The faster follower is chosen, but a small difference does not cause a switch.
func TestSortByLatency(t *testing.T) {
	var h appendDeferrer
	h.init()
	fastest := func(preferred ...NodeID) NodeID {
		nodes := []NodeID{2, 3}
		h.sortByLatency(nodes, preferred)
		return nodes[0]
	}
	require.Equal(t, NodeID(2), fastest())
	require.Equal(t, NodeID(3), fastest(3), "the preferred node wins a tie")
	h.observeLatency(2, 100*time.Microsecond)
	h.observeLatency(3, 90*time.Microsecond)
	require.Equal(t, NodeID(3), fastest())
	require.Equal(t, NodeID(2), fastest(2))
	for range 30 {
		h.observeLatency(2, 200*time.Microsecond)
	}
	require.Equal(t, NodeID(3), fastest(2))
}
