package raft

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

func (m *manualCluster) leader() NodeID {
	for _, id := range m.ids() {
		if n := m.nodes[id]; n.host != nil && n.group(0).Status().Leading {
			return id
		}
	}
	return 0
}

func (m *manualCluster) restartInDoubt(id NodeID) {
	m.nodes[id].crash(0)
	m.nodes[id].inDoubt = true
	require.NoError(m.t, m.nodes[id].start())
}

func TestReplicaInDoubtAsksItsPeers(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	// Only node 1 has this entry. Node 3 might have acknowledged and lost it.
	m.cut = func(packet) bool { return true }
	m.nodes[1].propose(0, "x")
	m.settle()
	m.cut = nil
	m.nodes[1].crash(0)
	m.restartInDoubt(3)
	m.ticks(100)
	require.Zero(t, m.leader(), "node 2 must not be elected, nor node 3")

	require.NoError(t, m.nodes[1].start())
	m.cut = func(p packet) bool { return (p.from == 1 && p.to == 2) || (p.from == 2 && p.to == 1) }
	m.ticks(100)
	require.EqualValues(t, 1, m.leader())
	require.False(t, m.nodes[3].group(0).Status().InDoubt)
	require.Empty(t, m.violations)
}

// A power failure can interrupt a write on every node.
func TestAllReplicasInDoubtElectALeader(t *testing.T) {
	for _, size := range []int{1, 2, 3, 5} {
		m := newManual(t, size, 1, nil)
		m.elect(1, 0)
		for _, id := range m.ids() {
			m.restartInDoubt(id)
		}
		if size == 5 {
			m.nodes[5].crash(0) // every quorum of three has another member among the rest
		}
		m.ticks(200)
		require.NotZero(t, m.leader(), "%d voters", size)
		for id := range NodeID(min(size, 4)) {
			require.False(t, m.nodes[id+1].group(0).Status().InDoubt)
		}
	}
}

func TestSnapshotMustExtendCommittedHistory(t *testing.T) {
	// All replicas have applied entry 2 of term 2. Entries are written as {index, term}.
	for name, c := range map[string]struct {
		ends []EntryID
		last EntryID
		want error
	}{
		"same term":           {ends: []EntryID{{1, 1}}, last: EntryID{9, 2}, want: nil},
		"term ends with it":   {ends: []EntryID{{1, 1}, {2, 2}, {5, 3}}, last: EntryID{9, 4}, want: nil},
		"older snapshot":      {ends: nil, last: EntryID{1, 1}, want: nil},
		"its term is omitted": {ends: []EntryID{{5, 3}}, last: EntryID{9, 4}, want: nil},
		"term is missing":     {ends: []EntryID{{1, 1}, {5, 3}}, last: EntryID{9, 4}, want: ErrDiverged},
		"older term goes on":  {ends: []EntryID{{5, 1}}, last: EntryID{9, 4}, want: ErrDiverged},
		"shorter but newer":   {ends: nil, last: EntryID{1, 3}, want: ErrDiverged},
	} {
		m := newManual(t, 3, 1, nil)
		m.elect(1, 0)
		g := m.nodes[2].group(0)
		err := g.CheckSnapshot(&raftpb.Message{Term: new(uint64(4)), Snapshot: &raftpb.Snapshot{
			Metadata: &raftpb.SnapshotMetadata{Index: &c.last.Index, Term: &c.last.Term},
		}}, c.ends)
		require.ErrorIs(t, err, c.want, name)
		require.ErrorIs(t, g.Status().Halted, c.want, name)
	}
}
