package raft

import (
	"encoding/json"
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// A replica that was deleted and recreated must reject a snapshot that lacks entries it
// acknowledged before the deletion.
//
// In this test, node 2 is the recreated replica. Node 4 has the full log but has not applied all of
// it, so it becomes leader with an old configuration in which node 2 is still a voter. If node 2
// accepted node 4's outdated snapshot, it could then vote for node 3. Node 3 lacks an acknowledged
// entry, so electing it would lose that entry.
func TestRecreatedReplicaRejectsStaleSnapshot(t *testing.T) {
	m := newManual(t, 3, 1, nil)
	m.addNode(4)
	lazy := NodeID(0) // the node that does not apply entries
	run := func(node NodeID) bool {
		n := m.nodes[node]
		return n.work() || n.write() || (node != lazy && n.apply()) || n.sendDeferred()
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
		return func(p packet) bool { return !((p.from == a && p.to == b) || (p.from == b && p.to == a)) }
	}
	without := func(n NodeID) func(packet) bool { return func(p packet) bool { return p.from == n || p.to == n } }
	dropAll := func(packet) bool { return true }
	change := func(kind raftpb.ConfChangeType, node uint64) *raftpb.ConfChangeSingle {
		return &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(node)}
	}
	status := func(id NodeID) Status { return m.nodes[id].group(0).Status() }

	m.elect(1, 0)
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{
		Changes: []*raftpb.ConfChangeSingle{change(raftpb.ConfChangeAddLearnerNode, 4)},
	})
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
	// Leave the joint configuration; node 4 misses the commit.
	m.nodes[1].proposeConf(0, &raftpb.ConfChangeV2{})
	settle(func(p packet) bool {
		return p.from == 3 || p.to == 3 || (p.to == 4 && p.beat == nil && p.gm.Message.GetCommit() > acknowledged.index)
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

	// Nodes 1 and 3 elect node 4. Node 4 can then reach only node 2, and only until node 2's
	// replica is initialized.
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
			if p := m.net[i]; p.from == 4 { // hold back node 4's messages to keep them in order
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
	t.Logf("node 4 was sent %d messages with %d entries; leader's view: %+v",
		packets, bytes, m.nodes[1].group(0).Status().Followers)
	require.NoError(t, n.fatalErr)
	require.Equal(t, m.applied(1), m.applied(4), "the new replica did not catch up")
}

// An uninitialized replica must not vote, because the candidate may lack entries that an earlier
// replica on this node acknowledged.
func TestEmptyReplicaDoesNotVote(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.addNode(4)
	n := m.nodes[4]
	ask := func(kind raftpb.MessageType) {
		n.host.Step([]GroupMessage{{Group: 0, Message: &raftpb.Message{
			Type:    kind.Enum(),
			From:    new(uint64(1)),
			To:      new(uint64(4)),
			Term:    new(uint64(9)),
			LogTerm: new(uint64(8)),
			Index:   new(uint64(100)),
		}}})
		m.net = nil
		for n.work() || n.write() || n.apply() || n.sendDeferred() {
		}
		for _, p := range m.net {
			require.True(t, p.gm.Message.GetReject(), "%v", p.gm.Message)
		}
	}
	ask(raftpb.MsgVote)
	ask(raftpb.MsgPreVote)
	require.Less(t, n.group(0).Status().Term, uint64(9))
}

// FuzzStep feeds a host arbitrary and nearly valid messages. None may cause a panic or any fatal
// error other than ErrLogLost.
func FuzzStep(f *testing.F) {
	f.Add([]byte{})
	for kind := range byte(20) {
		f.Add([]byte{kind, 1, 3, 2, 2, 2, 0, 0, 3, 2, 4, 2})
		f.Add([]byte{kind, 0, 2, 1, 1, 9, 1, 8, 0, 0, 0, 0, 0, 0, 0, 0})
		f.Add([]byte{kind, 1, 4, 250, 3, 250, 2, 1, 2, 3, 1, 1, 1, 1})
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, leads := range []NodeID{1, 2} {
			m := newManual(t, 3, 1, nil)
			m.elect(leads, 0)
			m.nodes[leads].propose(0, "a")
			m.settle()
			n := m.nodes[1]
			var raw raftpb.Message
			if proto.Unmarshal(data, &raw) == nil {
				raw.To = new(uint64(1))
				n.host.Step([]GroupMessage{{Message: &raw}})
			}
			n.host.Step([]GroupMessage{{}, {Message: craft(data)}, {Message: craft(data)}})
			m.net = nil
			for range 3 {
				for n.write() || n.apply() || n.work() {
				}
				n.host.tick()
				m.net = nil
			}
			if n.fatalErr != nil && !errors.Is(n.fatalErr, ErrLogLost) {
				t.Fatalf("a message stopped the node: %v", n.fatalErr)
			}
		}
	})
}

// craft builds a message with fields close to the group's state: term 2, last index 3.
func craft(data []byte) *raftpb.Message {
	next := func() uint64 {
		if len(data) == 0 {
			return 0
		}
		b := data[0]
		data = data[1:]
		return uint64(b)
	}
	kinds := []raftpb.MessageType{
		raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgPreVote,
		raftpb.MsgPreVoteResp, raftpb.MsgSnap, raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgTimeoutNow,
	}
	m := &raftpb.Message{
		Type:    kinds[next()%uint64(len(kinds))].Enum(),
		To:      new(uint64(1)),
		From:    new(2 + next()%3),
		Term:    new(next() % 5),
		Index:   new(next()),
		LogTerm: new(next() % 5),
		Commit:  new(next()),
	}
	switch next() % 4 {
	case 1:
		m.Reject, m.RejectHint = new(true), new(next())
	case 2:
		m.Context = make([]byte, next()%10)
		for i := range m.Context {
			m.Context[i] = byte(next())
		}
	case 3:
		m.Context = []byte("CampaignTransfer")
	}
	index := m.GetIndex()
	for range next() % 4 {
		index += 1 + next()/250
		m.Entries = append(m.Entries, &raftpb.Entry{Index: new(index), Term: new(next() % 5), Data: make([]byte, 16)})
	}
	if m.GetType() == raftpb.MsgSnap {
		m.Snapshot = &raftpb.Snapshot{}
		if next()%4 > 0 {
			m.Snapshot.Metadata = &raftpb.SnapshotMetadata{Index: new(next()), Term: new(next() % 5)}
			if next()%4 > 0 {
				m.Snapshot.Metadata.ConfState = &raftpb.ConfState{Voters: []uint64{1, 2, next()}, Learners: []uint64{next()}}
			}
			// Keep the snapshot data well formed, because in production the transport rejects
			// malformed data before the host sees it.
			meta := m.Snapshot.GetMetadata()
			m.Snapshot.Data, _ = json.Marshal(machineState{
				Index: meta.GetIndex(), Term: meta.GetTerm(), Conf: meta.GetConfState(),
			})
		}
	}
	return m
}

func TestDivergenceHaltsReplica(t *testing.T) {
	// All replicas have applied entry 2 of term 2, and node 1 leads.
	for name, c := range map[string]struct {
		kind                     raftpb.MessageType
		to, term, index, logTerm uint64
		want                     error
	}{
		"matching entry":            {kind: raftpb.MsgApp, to: 2, term: 3, index: 2, logTerm: 2},
		"deposed leader":            {kind: raftpb.MsgApp, to: 2, term: 1, index: 2, logTerm: 1},
		"replaced entry":            {kind: raftpb.MsgApp, to: 2, term: 3, index: 2, logTerm: 3, want: ErrDiverged},
		"later entry of older term": {kind: raftpb.MsgApp, to: 2, term: 3, index: 5, logTerm: 1, want: ErrDiverged},
		"follower ahead of leader":  {kind: raftpb.MsgAppResp, to: 1, term: 2, index: 9, logTerm: 0, want: ErrDiverged},
	} {
		t.Run(name, func(t *testing.T) {
			m := newManual(t, 3, 1, nil)
			m.elect(1, 0)
			m.settle()
			g := m.nodes[NodeID(c.to)].group(0)
			g.h.Step([]GroupMessage{{Message: &raftpb.Message{
				Type:    c.kind.Enum(),
				From:    new(uint64(3)),
				To:      &c.to,
				Term:    &c.term,
				Index:   &c.index,
				LogTerm: &c.logTerm,
			}}})
			m.settle()
			require.ErrorIs(t, g.Status().Halted, c.want)
			require.False(t, g.Status().Leading)
			require.False(t, g.h.failed(), "other groups must keep running")
		})
	}
}
