package raft

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// Every received snapshot must be installed or dropped, or its staged files would leak.
func TestSnapshotIsInstalledOrDropped(t *testing.T) {
	m := newManual(t, 1, 1, nil)
	m.addNode(4)
	n := m.nodes[4]
	snap := func(term, index uint64) GroupMessage {
		conf := &raftpb.ConfState{Voters: []uint64{1}, Learners: []uint64{4}}
		data, err := json.Marshal(machineState{Index: index, Term: term, ConfigID: 1, Conf: conf})
		require.NoError(t, err)
		return GroupMessage{Group: 0, Message: &raftpb.Message{
			Type: raftpb.MsgSnap.Enum(),
			From: new(uint64(1)),
			To:   new(uint64(4)),
			Term: new(term),
			Snapshot: &raftpb.Snapshot{
				Data: data, Metadata: &raftpb.SnapshotMetadata{Index: new(index), Term: new(term), ConfState: conf},
			},
		}}
	}
	for _, step := range []struct {
		why  string
		in   []GroupMessage
		want []string
	}{
		{why: "duplicate snapshot", in: []GroupMessage{snap(5, 10), snap(5, 10)}, want: []string{"Drop 10", "Install 10"}},
		{why: "deposed sender", in: []GroupMessage{snap(4, 20)}, want: []string{"Drop 20"}},
		{why: "stale index", in: []GroupMessage{snap(5, 9)}, want: []string{"Drop 9"}},
		{why: "invalid index", in: []GroupMessage{snap(5, 0)}, want: []string{"Drop 0"}},
		{
			why:  "two snapshots in one batch",
			in:   []GroupMessage{snap(5, 11), snap(5, 12)},
			want: []string{"Install 11", "Install 12"},
		},
	} {
		m.trace = nil
		n.host.Step(step.in)
		for n.work() || n.write() || n.apply() || n.sendDeferred() {
		}
		var got []string
		for _, line := range m.trace {
			for _, what := range []string{"Install", "Drop"} {
				var index int
				if i := strings.Index(line, what+"Snapshot("); i >= 0 {
					_, err := fmt.Sscanf(line[i:], what+"Snapshot(%d)", &index)
					require.NoError(t, err)
					got = append(got, fmt.Sprintf("%s %d", what, index))
				}
			}
		}
		slices.Sort(got)
		require.Equal(t, step.want, got, step.why)
	}
	require.NoError(t, n.fatalErr)

	// Group.Step also drops the snapshot if the inbox is full.
	m.trace = nil
	g := n.group(0)
	g.h.cfg.MaxInboxMessages = 0
	g.Step(snap(5, 30).Message)
	require.Contains(t, strings.Join(m.trace, " "), "DropSnapshot(30)")
}
