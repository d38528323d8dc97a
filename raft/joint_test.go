package raft

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// During a leadership transfer, the core drops its proposal to leave a joint configuration. If the
// transfer fails, an idle group must still leave it.
func TestJointIsLeftAfterFailedTransfer(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.addNode(4)
	m.elect(1, 0)
	ticks := func(n int) {
		for range n {
			for _, id := range m.ids() {
				m.tick(id)
			}
			m.settle()
		}
	}
	away := map[NodeID]bool{2: true, 3: true}
	m.cut = func(p packet) bool { return away[p.from] || away[p.to] }
	w := m.nodes[1].proposeConf(0, change(t, "v4 r3"))
	m.settle()
	m.nodes[1].transfer(0, 2)
	half := m.nodes[1].host.cfg.ElectionTicks/2 + 1
	for range half { // tick only the leader to avoid an election
		m.tick(1)
		m.settle()
	}
	delete(away, 3)
	for range 3 {
		m.tick(1)
		m.settle()
	}
	require.NoError(t, (<-w.done).err)
	require.NotEmpty(t, m.nodes[1].group(0).Status().Conf.GetVotersOutgoing())
	for range 3 * half { // node 2 stays partitioned until the transfer times out
		m.tick(1)
		m.settle()
	}
	m.cut = nil
	ticks(500)
	st := m.nodes[1].group(0).Status()
	require.True(t, st.Leading)
	require.Empty(t, st.Conf.GetVotersOutgoing())
}
