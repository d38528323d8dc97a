package snapshot

import (
	"context"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// script is a fake gRPC stream that delivers a predefined snapshot to a Receiver.
type script struct {
	grpc.ServerStream
	header  *kvdv1.SnapshotHeader
	message *raftpb.Message // overrides header.Message
	items   []*kvdv1.SnapshotItem
	trailer *kvdv1.SnapshotTrailer
	// afterItems runs once the receiver has processed the items. An error ends the stream.
	afterItems func() error

	step int
	ack  *kvdv1.SnapshotAck
}

// script returns a valid snapshot stream for group 1. It omits the given number of initial items,
// as a resumed transfer does.
func (n *testNode) script(skip int) *script {
	o, err := n.open(2, 1)
	require.NoError(n.t, err)
	defer n.release(o, false)
	o.id = 7
	s := &script{message: snapMessage(), items: n.items(), afterItems: func() error { return nil }}
	s.header, err = n.header(o, s.message, positionAfter(s.items[:skip]))
	require.NoError(n.t, err)
	s.updateTrailer()
	s.items = s.items[skip:]
	return s
}

func (s *script) updateTrailer() {
	pos := positionAfter(s.items)
	s.trailer = &kvdv1.SnapshotTrailer{Items: pos.Items, Sum: pos.Sum}
}

// cutAfter makes the connection fail after n items.
func (s *script) cutAfter(n int) *script {
	s.items, s.afterItems = s.items[:n], func() error { return status.Error(codes.Unavailable, "connection lost") }
	return s
}

func (s *script) Context() context.Context                  { return context.Background() }
func (s *script) SendAndClose(ack *kvdv1.SnapshotAck) error { s.ack = ack; return nil }

func (s *script) Recv() (c *kvdv1.SnapshotChunk, err error) {
	switch s.step++; s.step {
	case 1:
		if s.message != nil {
			s.header.Message, err = proto.Marshal(s.message)
		}
		return &kvdv1.SnapshotChunk{Header: s.header}, err
	case 2:
		return &kvdv1.SnapshotChunk{Items: s.items}, nil
	case 3:
		return &kvdv1.SnapshotChunk{}, nil // padding, because the receiver reads one chunk ahead
	case 4:
		return &kvdv1.SnapshotChunk{Trailer: s.trailer}, s.afterItems()
	}
	return nil, io.EOF
}

// retainedItems returns how many items node n has kept from an interrupted snapshot transfer of
// group 1.
func (n *testNode) retainedItems(id uint64) int {
	resp, err := n.SnapshotProgress(n.t.Context(), &kvdv1.SnapshotProgressRequest{
		From:          &kvdv1.Identity{NodeId: 1},
		ToIncarnation: 2,
		Group:         1,
		SnapshotId:    id,
	})
	require.NoError(n.t, err)
	return int(resp.GetItems())
}

// receivePartial sends the first 15 items of src's snapshot to node n and then interrupts the
// transfer.
func (n *testNode) receivePartial(src *testNode) {
	require.Equal(n.t, codes.Unavailable, status.Code(n.Snapshot(src.script(0).cutAfter(15))))
	require.Equal(n.t, 15, n.retainedItems(7))
	require.Len(n.t, n.onDisk(), 1)
}

func TestReceiveInvalid(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	before := dst.items()
	requireUnchanged := func(name string) {
		require.Equal(t, before, dst.items(), name)
		require.Empty(t, dst.stepped, name)
		require.Empty(t, dst.onDisk(), name)
	}
	for want, cases := range map[codes.Code]map[string]func(*script){
		codes.DataLoss: {
			"wrong checksum": func(s *script) { s.trailer.Sum++ },
			"wrong count":    func(s *script) { s.trailer.Items++ },
			"no trailer":     func(s *script) { s.trailer = nil },
			"no items":       func(s *script) { s.items = nil; s.updateTrailer() },
			"corrupt value":  func(s *script) { s.items[1].Value[9]++; s.updateTrailer() },
			"out of order":   func(s *script) { slices.Reverse(s.items); s.updateTrailer() },
			"empty key":      func(s *script) { s.items[0].Key = nil; s.updateTrailer() },
		},
		codes.InvalidArgument: {
			"metadata mismatch": func(s *script) { *s.message.Snapshot.Metadata.Index++ },
			"no message":        func(s *script) { s.message, s.header.Message = nil, nil },
			"malformed message": func(s *script) { s.message, s.header.Message = nil, []byte{0xff} },
			"wrong type":        func(s *script) { *s.message.Type = raftpb.MessageType_MsgApp },
			"wrong sender":      func(s *script) { *s.message.From = 9 },
			"wrong recipient":   func(s *script) { *s.message.To = 9 },
			"no metadata":       func(s *script) { s.message.Snapshot = nil },
		},
		codes.FailedPrecondition: {
			"no header":             func(s *script) { s.header, s.message = nil, nil },
			"sender incarnation":    func(s *script) { s.header.From.Incarnation++ },
			"recipient incarnation": func(s *script) { s.header.ToIncarnation++ },
			"duplicate sender":      func(s *script) { s.header.From.BootId++ },
		},
	} {
		for name, mutate := range cases {
			s := src.script(0)
			mutate(s)
			require.Equal(t, want, status.Code(dst.Snapshot(s)), name)
			requireUnchanged(name)
		}
	}
	for name, tc := range map[string]struct {
		mutate func(*script)
		want   rejection
	}{
		"old term":      {func(s *script) { *s.message.Term++ }, errOldTerm},
		"newer format":  {func(s *script) { s.header.Format++ }, errFormat},
		"unknown group": {func(s *script) { s.header.Group = 77 }, errNoReplica},
	} {
		s := src.script(0)
		tc.mutate(s)
		require.NoError(t, dst.Snapshot(s), name)
		require.False(t, s.ack.GetInstalled(), name)
		require.Contains(t, s.ack.GetRejectReason(), tc.want.Error(), name)
		requireUnchanged(name)
	}
	src.write(1, 101, nil, "invalid")
	require.Equal(t, codes.DataLoss, status.Code(dst.Snapshot(src.script(0))))
	requireUnchanged("item rejected by the state machine")
}

func TestReceiveResume(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	for name, tc := range map[string]struct {
		mutate func(*script)
		want   codes.Code
	}{
		"wrong resume count":    {func(s *script) { s.header.ResumeItems++ }, codes.Aborted},
		"wrong resume checksum": {func(s *script) { s.header.ResumeSum++ }, codes.Aborted},
		"wrong snapshot":        {func(s *script) { s.header.SnapshotId++ }, codes.Aborted},
		"wrong final checksum":  {func(s *script) { s.trailer.Sum++ }, codes.DataLoss},
		"missing item":          {func(s *script) { s.items = s.items[1:] }, codes.DataLoss},
	} {
		dst.receivePartial(src)
		s := src.script(15)
		tc.mutate(s)
		require.Equal(t, tc.want, status.Code(dst.Snapshot(s)), name)
		require.Zero(t, dst.retainedItems(7), name)
		require.Empty(t, dst.onDisk(), name)
	}

	// A partially received snapshot survives a restart of the receiver.
	dst.receivePartial(src)
	dst.stop()
	dst.start()
	require.NoError(t, dst.receive(src.script(15)))
	dst.requireInstalls(src)

	// A different snapshot replaces the partial one.
	src.write(1, 101, nil)
	dst.receivePartial(src)
	s := src.script(0)
	s.header.SnapshotId++
	require.NoError(t, dst.receive(s))
	require.Zero(t, dst.retainedItems(7))
	dst.requireInstalls(src)
}

// The sender may give up on a stream that the receiver still considers open.
func TestReceivePreemptsStream(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	hung, result := make(chan struct{}), make(chan error, 1)
	s := src.script(0).cutAfter(15)
	s.afterItems = func() error { close(hung); <-t.Context().Done(); return io.EOF }
	go func() { result <- dst.Snapshot(s) }()
	<-hung

	require.Zero(t, dst.retainedItems(8))
	other := src.script(0)
	other.header.SnapshotId = 8
	require.ErrorIs(t, dst.receive(other), errBusy, "a different snapshot must not preempt the stream")

	require.Equal(t, 15, dst.retainedItems(7))
	require.Equal(t, codes.Aborted, status.Code(<-result))
}

func TestReceiveForRecreatedReplica(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	s, old := src.script(0), dst.machines[1]
	s.afterItems = func() error {
		dst.machines[1] = fsm.New(1, old.Store, applier{})
		return old.Close()
	}
	require.ErrorIs(t, dst.receive(s), errNoReplica)
	require.Empty(t, dst.onDisk())
	require.Empty(t, dst.stepped)
}

func requireBackoff(t *testing.T, err error, wantResumable bool) {
	t.Helper()
	require.EqualValues(t, retryDelay.Milliseconds(), rpcerr.DetailOf(err).GetRetryAfterMs(), "%v", err)
	require.Equal(t, wantResumable, resumable(err))
}

// A slow replica must be able to install every snapshot that was passed to Raft.
func TestReceiveLimitsPending(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	for i := range uint64(fsm.MaxPending) {
		src.write(1, 101+i, nil)
		require.NoError(t, dst.receive(src.script(0)))
	}
	requireBackoff(t, dst.receive(src.script(0)), false)
	for range fsm.MaxPending - 1 {
		snap := (<-dst.stepped).GetSnapshot()
		_, err := dst.machines[1].InstallSnapshot(snap.GetMetadata(), snap.GetData())
		require.NoError(t, err)
	}
	dst.requireInstalls(src)
}

func TestReceiveDiskFull(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	dst.capacity.Store(0)
	requireBackoff(t, dst.Snapshot(src.script(0)), false)
	require.Zero(t, dst.received.n.Load())
	require.Empty(t, dst.onDisk())
	require.NoError(t, dst.checkDisk(dst.machines[0], position{}, false), "the meta group is exempt")

	// When the receiver rejects an attempt to resume, it keeps the items that it already has.
	dst.capacity.Store(1)
	dst.receivePartial(src)
	requireBackoff(t, dst.Snapshot(src.script(15)), true)
	other := src.script(0)
	other.header.SnapshotId++
	requireBackoff(t, dst.Snapshot(other), false)
	dst.Sweep()

	// The last items fill the disk again, but the trailer needs no space.
	dst.capacity.Store(dst.received.n.Load() + 1)
	require.NoError(t, dst.receive(src.script(15)))
	dst.requireInstalls(src)
}

func TestReceiveAppliedSnapshot(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	require.NoError(t, dst.receive(src.script(0)))
	dst.requireInstalls(src)
	received := dst.received.n.Load()

	dst.capacity.Store(0)
	s := src.script(0)
	require.NoError(t, dst.Snapshot(s), "a snapshot that is not needed takes no disk space")
	require.True(t, s.ack.GetInstalled())
	require.Equal(t, received, dst.received.n.Load())
	require.Empty(t, dst.onDisk())
	require.Empty(t, dst.stepped)
}

func TestFullDiskAcceptsSmallerSnapshot(t *testing.T) {
	src, dst := newSource(t, 100), newTestNode(t, 2)
	dst.capacity.Store(0)
	dst.spare = 5000
	requireBackoff(t, dst.Snapshot(src.script(0)), false) // the snapshot is larger than the replica

	dst.write(1, 50, make([]byte, 6000), "deleted")
	dst.spare = 1000
	requireBackoff(t, dst.Snapshot(src.script(0)), false) // the snapshot does not fit on the disk

	dst.spare = 5000
	require.NoError(t, dst.receive(src.script(0)))
	dst.requireInstalls(src)
}

func TestReceiveRateLimit(t *testing.T) {
	const limit = 256 << 10
	src, dst := newSource(t, 1000), newTestNode(t, 2)
	dst.Receiver.limiter = newLimiter(limit, func(float64) {})
	s, start := src.script(0), time.Now()
	require.NoError(t, dst.receive(s))
	require.GreaterOrEqual(t, time.Since(start).Seconds(), (40_000.0-limit/8)/limit)
}

func TestReceiverSweep(t *testing.T) {
	src := newSource(t, 100)
	for name, tc := range map[string]struct {
		change func(*testNode)
		want   []uint64
	}{
		"keeps the newest":            {func(*testNode) {}, []uint64{3, 4, 5, 6}},
		"expired":                     {func(n *testNode) { n.clock.Advance(incomingTTL - time.Second) }, []uint64{5, 6}},
		"replica caught up":           {func(n *testNode) { n.write(4, 100, nil) }, []uint64{3, 5, 6}},
		"replica removed":             {func(n *testNode) { _ = n.machines[4].Close() }, []uint64{3, 5, 6}},
		"full disk keeps the largest": {func(n *testNode) { n.capacity.Store(0) }, []uint64{4}},
		"read-only node keeps none":   {func(n *testNode) { n.readOnly = "low disk" }, nil},
	} {
		t.Run(name, func(t *testing.T) {
			dst := newTestNode(t, 2)
			for i, items := range []int{20, 20, 3, 9, 5, 7} {
				dst.clock.Advance(time.Second)
				tables, err := dst.engine.NewIncoming(uint64(i + 1))
				require.NoError(t, err)
				dst.Receiver.retain(&incoming{
					Index: 100, Pos: positionAfter(src.items()[:items]),
					sm: dst.machines[raft.GroupID(i+1)], tables: tables,
				})
			}
			tc.change(dst)
			dst.Sweep()
			var groups []uint64
			for _, in := range dst.Receiver.mu.retained {
				groups = append(groups, in.sm.ID)
			}
			require.Equal(t, tc.want, groups)
			require.Len(t, dst.onDisk(), len(tc.want))
		})
	}
}
