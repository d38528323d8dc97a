package raft

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// RemoveGroup returns even if a concurrent snapshot installation fails.
func TestRemoveGroupWhileASnapshotFails(t *testing.T) {
	c := startLive(t, 3, 1, nil, nil)
	lead := c.leader(0)
	var to NodeID = 1
	if lead.h.cfg.NodeID == to {
		to = 2
	}
	h, g := c.loop.hosts[to], c.group(to, 0)
	m := g.sm.(*machine)
	hold := make(chan struct{})
	m.hold.Store(&hold)
	st := lead.Status()
	g.Step(&raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: new(uint64(lead.h.cfg.NodeID)), To: new(uint64(to)), Term: new(st.Term),
		Snapshot: &raftpb.Snapshot{Data: []byte("malformed"), Metadata: &raftpb.SnapshotMetadata{
			Index: new(uint64(1000)), Term: new(st.Term), ConfState: st.Conf,
		}},
	})
	until := func(f func() bool) { require.Eventually(t, f, 20*time.Second, time.Millisecond) }
	until(func() bool { g.mu.Lock(); defer g.mu.Unlock(); return g.mu.core.restored == 1000 })
	done := make(chan error, 1)
	go func() { done <- h.RemoveGroup(0) }()
	until(g.removed.Load)
	close(hold)
	until(func() bool { return len(done) == 1 })
	require.NoError(t, <-done)
}
