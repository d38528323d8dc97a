package raft

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

func change(t *testing.T, s string) *raftpb.ConfChangeV2 {
	t.Helper()
	cs, err := raftpb.ConfChangesFromString(s)
	require.NoError(t, err)
	return &raftpb.ConfChangeV2{Changes: cs}
}

func TestAfterConfChange(t *testing.T) {
	plain := &raftpb.ConfState{Voters: []uint64{1, 2, 3}, Learners: []uint64{4}}
	joint := &raftpb.ConfState{Voters: []uint64{1, 2, 4}, VotersOutgoing: []uint64{1, 2, 3}}
	for _, c := range []struct {
		name string
		conf *raftpb.ConfState
		cc   *raftpb.ConfChangeV2
		ok   bool
	}{
		{name: "promote a learner", conf: plain, cc: change(t, "v4"), ok: true},
		{name: "replace a voter", conf: plain, cc: change(t, "v4 r1"), ok: true},
		{name: "remove all voters", conf: plain, cc: change(t, "r1 r2 r3"), ok: false},
		{name: "leave without being joint", conf: plain, cc: &raftpb.ConfChangeV2{}, ok: false},
		{
			name: "unknown transition",
			conf: plain,
			cc:   &raftpb.ConfChangeV2{Transition: raftpb.ConfChangeTransition(77).Enum()},
			ok:   false,
		},
		{name: "leave the joint configuration", conf: joint, cc: &raftpb.ConfChangeV2{}, ok: true},
		{name: "simple change while joint", conf: joint, cc: change(t, "v5"), ok: false},
		{name: "joint change while joint", conf: joint, cc: change(t, "v5 r1"), ok: false},
		{
			name: "voter is also a learner",
			conf: &raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{1}},
			cc:   change(t, "v2"),
			ok:   false,
		},
	} {
		_, err := afterConfChange(c.conf, c.cc)
		require.Equal(t, c.ok, err == nil, "%s: %v", c.name, err)
	}
	require.NoError(t, checkConfState(plain))
	require.NoError(t, checkConfState(joint))
	require.Error(t, checkConfState(&raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{1}}))
}

// The log write of a configuration change includes the commit index of the previous change.
func TestConfChangePersistsCommit(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	n := m.nodes[1]
	n.proposeConf(0, change(t, "r3"))
	m.settle()
	n.proposeConf(0, change(t, "r2"))
	n.write()
	stored, err := n.log.Open(0)
	require.NoError(t, err)
	require.Equal(t, stored.Last-1, stored.Hard.GetCommit())
}

// Every replica skips an invalid configuration change that reached the log.
func TestInvalidConfChangeIsSkipped(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.elect(1, 0)
	n := m.nodes[1]
	n.group(0).inbox.addOp(func(g *Group) {
		w, err := g.newConfProposal(change(t, "r1 r2 r3"))
		require.NoError(t, err)
		_ = g.stepProposalsLocked([]*Proposal{w})
	})
	n.group(0).kick()
	m.settle()
	m.tick(1)
	m.settle()
	for _, id := range m.ids() {
		require.NoError(t, m.nodes[id].fatalErr)
		st := m.nodes[id].group(0).Status()
		require.Equal(t, []uint64{1, 2, 3}, st.Conf.GetVoters())
		require.EqualValues(t, 3, st.Applied)
	}
	w := n.propose(0, "next")
	m.settle()
	require.NoError(t, (<-w.done).err)
}

// The leader leaves a joint configuration automatically.
func TestJoint(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.addNode(4)
	m.elect(1, 0)
	w := m.nodes[1].proposeConf(0, change(t, "v4 r3"))
	for range 5 {
		m.settle()
		m.tick(1)
	}
	m.settle()
	require.NoError(t, (<-w.done).err)
	for _, id := range []NodeID{1, 2, 4} {
		st := m.nodes[id].group(0).Status()
		require.Equal(t, []uint64{1, 2, 4}, st.Conf.GetVoters())
		require.Empty(t, st.Conf.GetVotersOutgoing())
	}
	require.Empty(t, m.violations)
}

// etcd/raft adopts a snapshot's configuration as soon as the snapshot arrives. An older
// configuration change that is still queued must therefore not be passed to etcd/raft. It must
// still be applied to the state machine, because the node may crash before installing the snapshot.
func TestConfChangeBehindSnapshot(t *testing.T) {
	for name, second := range map[string]*raftpb.ConfChangeV2{
		"joint": {Transition: raftpb.ConfChangeTransitionJointExplicit.Enum(), Changes: change(t, "v4 r2").Changes},
		"plain": change(t, "v4"), // the older change would demote node 4 to a learner
	} {
		t.Run(name, func(t *testing.T) {
			m := newManual(t, 3, 1, func(c *Config) { c.LogRetainEntries = 2 })
			m.addNode(4)
			ticks := func(n int) {
				for range n {
					for _, id := range []NodeID{1, 2, 4} {
						m.tick(id)
					}
					m.settle()
				}
			}
			m.elect(1, 0)
			n := m.nodes[3]
			n.sms[0].flush()
			before := m.applied(3)
			m.nodes[1].proposeConf(0, change(t, "l4"))
			m.settle()
			ticks(2)
			learner := n.group(0).Status().ConfigID
			require.Greater(t, learner, before)
			n.crash(99)

			m.nodes[1].proposeConf(0, second)
			m.settle()
			for range 20 {
				m.nodes[1].propose(0, "more")
				m.settle()
			}
			m.nodes[1].sms[0].flush()
			ticks(2 * truncateEveryTicks)
			leader := m.nodes[1].group(0)
			require.Greater(t, leader.Status().FirstIndex, learner)

			require.NoError(t, n.start())
			require.Equal(t, before, m.applied(3))
			restored := func() uint64 { return n.group(0).mu.core.restored }
			for i := 0; i < 1000 && restored() == 0; i++ { // node 3 applies nothing
				m.tick(1)
				for _, id := range []NodeID{1, 2, 4} {
					for o := m.nodes[id]; o.work() || o.write() || o.apply() || o.sendDeferred(); {
					}
				}
				for len(m.net) > 0 {
					m.deliver(0)
				}
				for restored() == 0 && (n.work() || n.write()) {
				}
			}
			require.Greater(t, restored(), learner)
			// Apply up to the old change, which node 3 committed before its crash.
			for n.group(0).storage.appliedState().Index < learner {
				require.True(t, n.apply(), "the old change should be queued")
			}
			require.NoError(t, n.fatalErr)
			require.Equal(t, []uint64{4}, n.group(0).storage.appliedState().Conf.GetLearners())
			require.Equal(t, leader.core.Status().Config.String(), n.group(0).core.Status().Config.String())
			m.settle()
			ticks(3)
			require.NoError(t, n.fatalErr)
			require.NoError(t, leader.Status().Conf.Equivalent(n.group(0).Status().Conf))
			require.Equal(t, leader.core.Status().Config.String(), n.group(0).core.Status().Config.String())
			require.Empty(t, m.violations)
		})
	}
}

// During a leadership transfer, etcd/raft drops its proposal to leave a joint configuration. If the
// transfer fails, an idle group must still leave the joint configuration.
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
