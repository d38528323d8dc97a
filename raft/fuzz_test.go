package raft

import (
	"encoding/json"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/raft/v3/raftpb"
)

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
		Type: kinds[next()%uint64(len(kinds))].Enum(), To: new(uint64(1)), From: new(2 + next()%3),
		Term: new(next() % 5), Index: new(next()), LogTerm: new(next() % 5), Commit: new(next()),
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
			// The transport validates the payload, so keep it well formed.
			meta := m.Snapshot.GetMetadata()
			m.Snapshot.Data, _ = json.Marshal(machineState{Index: meta.GetIndex(), Term: meta.GetTerm(), Conf: meta.GetConfState()})
		}
	}
	return m
}
