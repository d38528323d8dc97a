package raft

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// A recreated replica must reject a snapshot that lacks entries its predecessor acknowledged. Node
// 4 has the full log but lags in applying, so it is elected under a configuration in which node 2
// still votes. Its snapshot would let node 2 elect node 3, which lacks an acknowledged entry.
func TestRecreatedReplicaRejectsStaleSnapshot(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.addNode(4)
	lazy := NodeID(0) // the node that does not apply entries
	run := func(node NodeID) bool {
		n := m.nodes[node]
		return n.work() || n.write() || node != lazy && n.apply() || n.sendDeferred()
	}
	settle := func(cut func(packet) bool) {
		m.cut = cut
		for busy := true; busy; {
			busy = len(m.net) > 0
			for len(m.net) > 0 {
				m.deliver(0)
			}
			for _, id := range m.ids() {
				for run(id) {
					busy = true
				}
			}
		}
		m.cut = nil
	}
	ticks := func(n int, cut func(packet) bool, nodes ...NodeID) {
		for range n {
			for _, id := range nodes {
				m.tick(id)
				settle(cut)
			}
		}
	}
	between := func(a, b NodeID) func(packet) bool {
		return func(p packet) bool { return !(p.from == a && p.to == b || p.from == b && p.to == a) }
	}
	without := func(n NodeID) func(packet) bool { return func(p packet) bool { return p.from == n || p.to == n } }
	dropAll := func(packet) bool { return true }
	change := func(kind raftpb.ConfChangeType, node uint64) *raftpb.ConfChangeSingle {
		return &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(node)}
	}
	status := func(id NodeID) Status { return m.nodes[id].group(0).Status() }

	m.elect(1, 0)
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{Changes: []*raftpb.ConfChangeSingle{change(raftpb.ConfChangeAddLearnerNode, 4)}})
	m.settle()
	ticks(3, nil, 1)
	// Replace node 2 with node 4. Node 3 receives that entry and is then partitioned.
	explicit := raftpb.ConfChangeTransitionJointExplicit
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{Transition: explicit.Enum(), Changes: []*raftpb.ConfChangeSingle{
		change(raftpb.ConfChangeAddNode, 4), change(raftpb.ConfChangeRemoveNode, 2),
	}})
	for run(1) {
	}
	for i := 0; i < len(m.net); {
		if p := m.net[i]; p.to == 3 && p.beat == nil {
			m.deliver(i)
		} else {
			i++
		}
	}
	for run(3) {
	}
	settle(without(3))
	ticks(3, without(3), 1)
	joint := m.applied(1)
	require.Equal(t, joint, m.applied(4))
	require.Equal(t, joint, status(3).LastIndex)
	require.Less(t, m.applied(3), joint)

	lazy = 4
	put := m.nodes[1].propose(0, "acknowledged")
	settle(without(3))
	ticks(1, without(3), 1)
	acknowledged := <-put.done
	require.NoError(t, acknowledged.err)
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{}) // leave the joint configuration; node 4 misses the commit
	settle(func(p packet) bool {
		return p.from == 3 || p.to == 3 || p.to == 4 && p.beat == nil && p.gm.Message.GetCommit() > acknowledged.index
	})
	require.Equal(t, acknowledged.index+1, m.applied(1))
	require.Equal(t, joint, m.applied(4))

	// Recreate node 2's replica, then crash node 1.
	n, had := m.nodes[2], m.nodes[2].log.durable[0].hard
	n.log, n.sms[0] = newMemLog(), newMachine(0)
	n.log.durable[0] = &memGroupLog{hard: &raftpb.HardState{Term: had.Term, Vote: had.Vote, Commit: new(uint64(0))}}
	n.log.live[0] = n.log.durable[0].clone()
	require.NoError(t, n.start())
	m.nodes[1].sms[0].flush()
	m.nodes[1].crash(99)
	require.NoError(t, m.nodes[1].start())

	// Nodes 1 and 3 elect node 4, which then reaches only node 2, until that is initialized.
	ticks(60, dropAll, 3, 4)
	m.nodes[4].group(0).Campaign()
	settle(func(p packet) bool { return p.from == 2 || p.to == 2 || status(4).Leading })
	require.True(t, status(4).Leading)
	ticks(3, func(p packet) bool { return between(4, 2)(p) || status(2).LastIndex > 0 }, 4)
	// Connect only nodes 2 and 3.
	ticks(60, dropAll, 2, 3)
	ticks(60, between(2, 3), 3)

	entry := machineEntry{acknowledged.index, 2, "acknowledged"}
	for id := range m.nodes {
		if status(id).Applied >= entry.Index {
			require.Contains(t, m.nodes[id].sms[0].entries(), entry, "node %d diverged", id)
		}
	}
	// Heal the network. All members must have the acknowledged entry.
	lazy = 0
	ticks(100, nil, 1, 2, 3, 4)
	for _, id := range []NodeID{1, 3, 4} {
		require.Contains(t, m.nodes[id].sms[0].entries(), entry, "node %d", id)
	}
	require.Empty(t, m.violations)
}
