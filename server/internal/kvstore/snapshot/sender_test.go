package snapshot

import (
	"io"
	"math"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// connect routes the snapshots of src to dst over gRPC.
func connect(t *testing.T, src, dst *testNode) {
	type unimplemented struct{ kvdv1.UnimplementedPeerServer }
	srv := grpc.NewServer(grpc.WaitForHandlers(true))
	kvdv1.RegisterPeerServer(srv, struct {
		*Receiver
		unimplemented
	}{Receiver: dst.Receiver})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = srv.Serve(l) }()
	src.conn, err = grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, src.conn.Close())
		srv.Stop()
	})
}

func TestSendResumes(t *testing.T) {
	src, dst := newSource(t, 64<<10), newTestNode(t, 2)
	connect(t, src, dst)
	dst.capacity.Store(1) // the disk is full after the first chunk
	requireBackoff(t, src.send(t.Context(), 2, 1, snapMessage()), true)
	require.EqualValues(t, 1, src.logHolds.Load())

	dst.capacity.Store(math.MaxInt64)
	require.NoError(t, src.send(t.Context(), 2, 1, snapMessage()))
	dst.requireInstalls(src)
	size := payloadBytes(&kvdv1.SnapshotChunk{Items: src.items()})
	require.EqualValues(t, size, dst.received.n.Load(), "each item must be received exactly once")

	// A leader that missed the acknowledgment must be able to go on with its log.
	require.NoError(t, src.send(t.Context(), 2, 1, snapMessage()))
	require.EqualValues(t, size, dst.received.n.Load())
	require.Empty(t, src.Sender.mu.retained)
}

func TestSenderRetention(t *testing.T) {
	n := newTestNode(t, 1)
	interrupt := func(g raft.GroupID) (id uint64) {
		o, err := n.open(2, g)
		require.NoError(t, err)
		n.Sender.retain(o)
		return o.id
	}
	for name, tc := range map[string]struct {
		change func()
		reused bool
	}{
		"unchanged": {change: func() {}, reused: true},
		"log and configuration follow directly": {
			change: func() { n.status = raft.Status{FirstIndex: 2, ConfigID: 2} },
			reused: true,
		},
		"log truncated":         {change: func() { n.status.FirstIndex = 3 }, reused: false},
		"configuration changed": {change: func() { n.status.ConfigID = 3 }, reused: false},
		"idle too long":         {change: func() { n.clock.Advance(outgoingTTL + 1) }, reused: false},
		"too old": {
			change: func() {
				for range maxOutgoingAge/outgoingTTL + 1 {
					n.clock.Advance(outgoingTTL)
					interrupt(1)
				}
			},
			reused: false,
		},
	} {
		n.status = raft.Status{}
		first := interrupt(1)
		tc.change()
		require.Equal(t, tc.reused, interrupt(1) == first, name)
	}

	for g := range raft.GroupID(9) {
		interrupt(g)
	}
	require.Len(t, n.Sender.mu.retained, maxRetained)
	require.EqualValues(t, 5, n.Sender.mu.retained[0].sm.ID, "the oldest must be released first")
	require.NoError(t, n.machines[8].Close())
	n.Sweep()
	require.EqualValues(t, maxRetained-1, n.logHolds.Load())
}

func TestHasPrefix(t *testing.T) {
	n := newSource(t, 100)
	items := n.items()
	o, err := n.open(2, 1)
	require.NoError(t, err)
	defer n.release(o, false)
	for _, i := range []int{10, 26, 20} { // position 20 simulates a later stream that resumed before 26
		o.mark(positionAfter(items[:i]))
	}
	require.Len(t, o.marks, 2)
	for i := range len(items) + 1 {
		p := positionAfter(items[:i])
		for j, pos := range []position{
			p, // only this one is valid
			{p.Items, p.Key, p.Sum + 1}, {p.Items + 1, p.Key, p.Sum},
			{p.Items + 100, p.Key, p.Sum}, {p.Items, []byte("x"), p.Sum},
		} {
			ok, err := o.hasPrefix(pos)
			require.NoError(t, err)
			require.Equal(t, j == 0, ok, "item %d, case %d", i, j)
		}
	}
}

func TestStallTimeout(t *testing.T) {
	require.Equal(t, time.Minute, stallTimeout(-1))
	require.Equal(t, time.Minute+time.Second, stallTimeout(32<<20))
	require.Equal(t, time.Minute+maxSenders*16*time.Second, stallTimeout(chunkBytes/16))
}

func TestChunks(t *testing.T) {
	const valueBytes = markBytes / 32
	n := newSource(t, valueBytes)
	items := n.items()
	o, err := n.open(2, 1)
	require.NoError(t, err)
	defer n.release(o, false)
	for _, skip := range []int{0, 30} {
		pos := positionAfter(items[:skip])
		var trailer *kvdv1.SnapshotTrailer
		require.NoError(t, o.chunks(pos.clone(), func(c *kvdv1.SnapshotChunk) error {
			require.Less(t, payloadBytes(c), chunkBytes+valueBytes)
			for _, it := range c.GetItems() {
				pos.add(it.GetKey(), it.GetValue())
			}
			trailer = c.GetTrailer()
			return nil
		}))
		require.Equal(t, positionAfter(items), pos)
		require.Equal(t, pos, position{trailer.GetItems(), pos.Key, trailer.GetSum()})
		require.Len(t, o.marks, 1)
		require.Equal(t, positionAfter(items[:o.marks[0].Items]), o.marks[0])
	}
	require.ErrorIs(t, o.chunks(position{}, func(*kvdv1.SnapshotChunk) error { return io.EOF }), io.EOF)
}
