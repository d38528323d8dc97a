package server

import (
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/storage/engine"
)

// stateAt is a small state of shard 1 at that index.
func (f fakePeer) stateAt(index uint64) (items []*kvdv1.SnapshotItem) {
	e, err := engine.Open(engine.Config{Dir: "spare", FS: vfs.NewMem(), DisableWALPrefill: true, DiskSlowAfter: -1})
	require.NoError(f.t, err)
	defer func() { require.NoError(f.t, e.Close()) }()
	g := e.Group(1)
	b := g.NewBatch()
	require.NoError(f.t, b.Put(1, []byte("key"), engine.Value{Data: fmt.Append(nil, index), Version: 7}))
	require.NoError(f.t, b.SetMeta(engine.Meta{Applied: index, AppliedTerm: 1, ConfigID: 1, Conf: &raftpb.ConfState{Voters: []uint64{1, 2, 3}}}))
	require.NoError(f.t, b.Commit())
	snap, err := g.OpenSnapshot()
	require.NoError(f.t, err)
	defer func() { require.NoError(f.t, snap.Close()) }()
	require.NoError(f.t, snap.Items(func(k, v []byte) error {
		items = append(items, &kvdv1.SnapshotItem{Key: append([]byte{}, k...), Value: append([]byte{}, v...)})
		return nil
	}))
	return items
}

// A shard with a small state takes many writes: the leader cuts its log while the follower,
// whose disk is slow, still installs the snapshot before, and sends the next one, and the next.
// Raft takes each of them, since each is newer.
func TestManySnapshotsWhileOneIsInstalled(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3, 1)
	lead := c.leaderOf(1)
	f := fakePeer{t: t, c: c, as: lead, to: (lead + 1) % 3}
	n := c.nodes[f.to]
	sm := n.shard(1).StateMachine
	resume := sm.Pause() // the state store stalls
	last := uint64(0)
	for i := range uint64(fsm.MaxStaged + 2) {
		index := uint64(1<<20) + 20_000*i
		items := f.stateAt(index)
		whole := positionAfter(items)
		m := f.snapMessage(index)
		m.Term = proto.Uint64(c.nodes[lead].shard(1).Raft.Status().Term)
		raw, err := proto.Marshal(m)
		require.NoError(t, err)
		s, err := f.client().Snapshot(testContext(t))
		require.NoError(t, err)
		_ = s.Send(&kvdv1.SnapshotChunk{Header: &kvdv1.SnapshotHeader{
			From: f.identity(), ToIncarnation: f.incarnation(), Group: 1, Format: snapshotFormat, Message: raw, SnapshotId: 7 + i,
		}})
		_ = s.Send(&kvdv1.SnapshotChunk{Items: items})
		ack, err := f.end(s, &kvdv1.SnapshotTrailer{Items: whole.Items, Sum: whole.Sum})
		if err == nil && ack.GetInstalled() {
			last = index
			continue
		}
		require.Equal(t, uint64(fsm.MaxStaged), i, "it takes as many as it keeps")
		require.NotZero(t, requireReason(t, err, kvdv1.ErrorDetail_REASON_EXHAUSTED).GetRetryAfterMs())
		break
	}
	resume()
	eventually(t, "all are installed, one after the other", func() bool { return sm.AppliedIndex() == last })
	select {
	case err := <-n.Fatal():
		t.Fatalf("the node stops, with all of its shards: %v", err)
	default:
	}
}
