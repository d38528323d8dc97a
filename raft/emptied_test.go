package raft

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// hookedLog runs a callback after each commit, before the log writer continues.
type hookedLog struct {
	LogStore
	after func()
}

type hookedBatch struct {
	LogBatch
	l *hookedLog
}

func (l *hookedLog) NewBatch() LogBatch { return hookedBatch{l.LogStore.NewBatch(), l} }

func (b hookedBatch) Commit(sync bool) error {
	err := b.LogBatch.Commit(sync)
	if b.l.after != nil {
		b.l.after()
	}
	return err
}

// Truncation must tolerate a log that was reset for a snapshot before the host updated its bounds.
func TestTruncateDuringLogReset(t *testing.T) {
	var logs []*hookedLog
	m := newManual(t, 2, 1, func(c *Config) {
		l := &hookedLog{LogStore: c.Log}
		logs = append(logs, l)
		c.Log, c.LogRetainEntries = l, 2
	})
	n := m.nodes[2]
	g := n.group(0)
	work := func() {
		for n.work() || n.write() || n.apply() || n.sendDeferred() {
		}
	}
	app := &raftpb.Message{Type: raftpb.MsgApp.Enum(), From: new(uint64(1)), To: new(uint64(2)), Term: new(uint64(5)), Index: new(uint64(1)), LogTerm: new(uint64(1)), Commit: new(uint64(1))}
	for i := uint64(2); i <= 20; i++ {
		app.Entries = append(app.Entries, &raftpb.Entry{Index: new(i), Term: new(uint64(5))})
	}
	n.host.Step([]GroupMessage{{Message: app}})
	work()
	require.EqualValues(t, 20, g.Status().LastIndex)

	conf := &raftpb.ConfState{Voters: []uint64{1, 2}}
	data, err := json.Marshal(machineState{Index: 100, Term: 5, ConfigID: 1, Conf: conf})
	require.NoError(t, err)
	logs[1].after = func() {
		if g.applied.Load() == 100 {
			g.truncate() // as truncateLoop does
		}
	}
	n.host.Step([]GroupMessage{{Message: &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: new(uint64(1)), To: new(uint64(2)), Term: new(uint64(5)),
		Snapshot: &raftpb.Snapshot{Data: data, Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(100)), Term: new(uint64(5)), ConfState: conf}},
	}}})
	work()
	require.NoError(t, n.fatalErr, "truncation must not stop the host")
	require.EqualValues(t, 100, g.Status().LastIndex)
}
