package raft

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// A node is removed and added again in the same term. Delayed acknowledgments from its old replica
// must be ignored.
func TestAckFromPreviousReplicaIsIgnored(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.addNode(4)
	m.elect(1, 0)
	m.nodes[1].proposeConf(0, change(t, "l4"))
	m.settle()
	m.ticks(3)
	require.Equal(t, m.applied(1), m.applied(4))

	// Delay node 4's acknowledgments.
	var stuck []packet
	m.cut = func(p packet) bool {
		if p.from == 4 && p.beat == nil && p.gm.Message.GetType() == raftpb.MsgAppResp {
			stuck = append(stuck, p)
			return true
		}
		return false
	}
	for range 3 {
		m.nodes[1].propose(0, "x")
		m.settle()
	}
	m.nodes[1].proposeConf(0, change(t, "r4"))
	m.settle()
	m.ticks(1)
	m.cut = nil
	require.Empty(t, m.nodes[1].group(0).Status().Conf.GetLearners())
	require.NotEmpty(t, stuck)

	// Recreate the replica, keeping its term and vote.
	n, had := m.nodes[4], m.nodes[4].log.durable[0].hard
	n.log, n.sms[0] = newMemLog(), newMachine(0)
	n.log.durable[0] = &memGroupLog{hard: &raftpb.HardState{Term: had.Term, Vote: had.Vote, Commit: new(uint64(0))}}
	n.log.live[0] = n.log.durable[0].clone()
	require.NoError(t, n.start())
	w := m.nodes[1].proposeConf(0, change(t, "l4"))
	for len(w.done) == 0 {
		for i := 0; i < len(m.net); {
			if p := m.net[i]; p.from == 4 { // must not overtake the delayed messages
				i++
			} else {
				m.deliver(i)
			}
		}
		for _, id := range []NodeID{1, 2, 3} {
			for o := m.nodes[id]; o.work() || o.write() || o.apply() || o.sendDeferred(); {
			}
		}
	}
	m.net = slices.Concat(stuck, m.net)

	// Resume normal operation with more writes.
	packets, bytes := 0, 0
	for i := range 200 {
		if i < 50 {
			m.nodes[1].propose(0, "0123456789")
		}
		for _, id := range m.ids() {
			m.tick(id)
		}
		for range 300 {
			for j := len(m.net); j > 0; j-- {
				if m.net[0].to == 4 {
					packets++
					bytes += len(m.net[0].gm.Message.GetEntries())
				}
				m.deliver(0)
			}
			for _, id := range m.ids() {
				for o := m.nodes[id]; o.work() || o.write() || o.apply() || o.sendDeferred(); {
				}
			}
		}
	}
	t.Logf("node 4 was sent %d messages with %d entries; leader's view: %+v", packets, bytes, m.nodes[1].group(0).Status().Followers)
	require.NoError(t, n.fatalErr)
	require.Equal(t, m.applied(1), m.applied(4), "the new replica did not catch up")
}
