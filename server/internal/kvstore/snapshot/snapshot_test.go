package snapshot

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// testNode is a Manager with real state machines for groups 0 to 8. It fakes the rest of the node.
type testNode struct {
	*Manager
	t        *testing.T
	id       uint64
	fs       vfs.FS
	engine   *engine.Engine
	clock    *clock.Manual
	machines map[raft.GroupID]*fsm.StateMachine
	conn     *grpc.ClientConn
	stop     func()

	status   raft.Status
	stepped  chan *raftpb.Message
	logHolds atomic.Int64
	received counter
	capacity atomic.Int64 // the disk is full once this many bytes have been received
	spare    uint64       // bytes that HasTemporarySpace allows even if the disk is full
	readOnly string
}

type counter struct {
	prometheus.Counter
	n atomic.Int64
}

func (c *counter) Add(n float64) { c.n.Add(int64(n)) }

func newTestNode(t *testing.T, id uint64) *testNode {
	n := &testNode{
		t:       t,
		id:      id,
		fs:      vfs.NewMem(),
		clock:   clock.NewManual(time.Unix(1, 0)),
		stepped: make(chan *raftpb.Message, 8),
	}
	n.capacity.Store(math.MaxInt64)
	n.start()
	t.Cleanup(func() { n.stop() })
	return n
}

func (n *testNode) start() {
	var err error
	log := slog.New(slog.DiscardHandler)
	n.engine, err = engine.Open(engine.Config{
		Dir:               "data",
		FS:                n.fs,
		CacheBytes:        1 << 20,
		KeepIncoming:      true,
		DisableWALPrefill: true,
		DiskSlowAfter:     -1,
	})
	require.NoError(n.t, err)
	n.machines = map[raft.GroupID]*fsm.StateMachine{}
	for g := range raft.GroupID(9) {
		n.machines[g] = fsm.New(uint64(g), n.engine.Group(uint64(g)), applier{})
		n.write(g, 1, nil)
	}
	life := lifecycle.New(log)
	n.Manager = Open(Config{
		Replicas: n,
		Dialer:   peer.DialerFunc(func(uint64) grpc.ClientConnInterface { return n.conn }),
		Engine:   n.engine,
		Members:  n,
		Disk:     n,
		Life:     life,
		Clock:    n.clock,
		Logger:   log,
	})
	n.receivedBytes = &n.received
	life.Set(lifecycle.Hosting)
	n.stop = func() {
		life.Cancel()
		require.NoError(n.t, n.Close())
		for _, sm := range n.machines {
			require.NoError(n.t, sm.Close())
		}
		require.NoError(n.t, n.engine.Close())
		require.Zero(n.t, n.logHolds.Load())
	}
}

// write stores the value under each of the given keys and sets the group's applied index.
func (n *testNode) write(g raft.GroupID, index uint64, value []byte, keys ...string) {
	b := n.machines[g].Store.NewBatch()
	for _, key := range keys {
		require.NoError(n.t, b.Put(1, []byte(key), engine.Value{Data: value, Version: 1}))
	}
	conf := &raftpb.ConfState{Voters: []uint64{1, 2}}
	require.NoError(n.t, b.SetMeta(engine.Meta{Applied: index, AppliedTerm: 1, ConfigID: 1, Conf: conf}))
	require.NoError(n.t, b.Commit())
	_, err := n.machines[g].Open()
	require.NoError(n.t, err)
}

// newSource returns node 1 with 40 values of the given size in group 1.
func newSource(t *testing.T, size int) *testNode {
	n := newTestNode(t, 1)
	for i := range 40 {
		n.write(1, 100, make([]byte, size), fmt.Sprint("key-", i))
	}
	return n
}

// items returns the contents of group 1.
func (n *testNode) items() (items []*kvdv1.SnapshotItem) {
	snap, err := n.machines[1].Store.OpenSnapshot()
	require.NoError(n.t, err)
	require.NoError(n.t, snap.Items(func(k, v []byte) error {
		items = append(items, &kvdv1.SnapshotItem{Key: bytes.Clone(k), Value: bytes.Clone(v)})
		return nil
	}))
	require.NoError(n.t, snap.Close())
	return items
}

// requireInstalls installs the next snapshot passed to Raft and compares the result with src.
func (n *testNode) requireInstalls(src *testNode) {
	snap := (<-n.stepped).GetSnapshot()
	_, err := n.machines[1].InstallSnapshot(snap.GetMetadata(), snap.GetData())
	require.NoError(n.t, err)
	require.Equal(n.t, positionAfter(src.items()), positionAfter(n.items()))
	require.Empty(n.t, n.onDisk())
}

// onDisk lists the received snapshots on disk.
func (n *testNode) onDisk() []string {
	names, _ := n.fs.List("data/incoming")
	return names
}

func positionAfter(items []*kvdv1.SnapshotItem) (pos position) {
	for _, it := range items {
		pos.add(it.GetKey(), it.GetValue())
	}
	return pos
}

func snapMessage() *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MessageType_MsgSnap.Enum(),
		From: proto.Uint64(1),
		To:   proto.Uint64(2),
		Term: proto.Uint64(1),
	}
}

func (n *testNode) Group(g raft.GroupID) (Group, *fsm.StateMachine) { return n, n.machines[g] }

func (n *testNode) Status() raft.Status                                 { return n.status }
func (n *testNode) Step(m *raftpb.Message)                              { n.stepped <- m }
func (n *testNode) KeepLog(raft.NodeID, uint64)                         { n.logHolds.Add(1) }
func (n *testNode) CheckSnapshot(*raftpb.Message, []raft.EntryID) error { return nil }

func (n *testNode) ReleaseLog(raft.NodeID, bool)         { n.logHolds.Add(-1) }
func (n *testNode) Self() *kvdv1.Identity                { return &kvdv1.Identity{NodeId: n.id} }
func (n *testNode) Node(id uint64) *kvdv1.NodeRecord     { return &kvdv1.NodeRecord{Incarnation: id} }
func (n *testNode) HasOtherBoot(id *kvdv1.Identity) bool { return id.GetBootId() != 0 }
func (n *testNode) ReadOnlyReason() string               { return n.readOnly }

func (n *testNode) CheckPeer(from *kvdv1.Identity, toIncarnation uint64) error {
	if from.GetIncarnation() != 0 || toIncarnation != n.id {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_WRONG_CLUSTER, "wrong incarnation")
	}
	return nil
}

func (n *testNode) HasTemporarySpace(bytes uint64) bool { return bytes < n.spare }

func (n *testNode) FullReason() string {
	if n.received.n.Load() >= n.capacity.Load() {
		return "disk full"
	}
	return ""
}

// applier accepts every snapshot item except the key "invalid".
type applier struct{ fsm.Applier }

func (applier) Load(engine.Meta) error { return nil }

func (applier) Validate(it engine.Item) error {
	if string(it.Key) == "invalid" {
		return engine.ErrCorrupt
	}
	return nil
}

func TestLimiter(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var waited float64
		l := newLimiter(8<<20, func(seconds float64) { waited += seconds })
		start := time.Now()
		for range 32 {
			require.NoError(t, l.wait(t.Context(), 1<<20))
		}
		require.NoError(t, l.wait(t.Context(), 16<<20)) // more than the rate limiter's burst size
		require.InDelta(t, 47.0/8, time.Since(start).Seconds(), 0.01, "48 MiB minus the initial burst")
		require.InDelta(t, time.Since(start).Seconds(), waited, 1e-6)
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		require.ErrorIs(t, l.wait(ctx, 32<<20), context.Canceled)

		start = time.Now()
		unlimited := newLimiter(-1, nil)
		require.NoError(t, unlimited.wait(t.Context(), math.MaxInt))
		require.ErrorIs(t, unlimited.wait(ctx, 1), context.Canceled)
		require.Zero(t, time.Since(start))
	})
}

// The checksum depends on item order and on the boundaries between keys and values.
func TestPositionChecksum(t *testing.T) {
	seen := map[uint64]bool{}
	for _, kv := range [][]string{
		{}, {"", ""}, {"ab", "c"}, {"a", "bc"}, {"abc", ""}, {"", "abc"},
		{"a", "b", "c", ""}, {"a", "", "b", "c"}, {"c", "", "a", "b"},
	} {
		var pos position
		for pair := range slices.Chunk(kv, 2) {
			pos.add([]byte(pair[0]), []byte(pair[1]))
		}
		require.False(t, seen[pos.Sum], "%q", kv)
		seen[pos.Sum] = true
	}
}
