package membership

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// openStream opens a Raft stream to n and returns a channel that receives the error that ends it.
func (n *node) openStream(from *kvdv1.Identity) <-chan error {
	t := n.env.t
	conn, err := n.transport.Conn(n.addr)
	require.NoError(t, err)
	s, err := kvdv1.NewPeerClient(conn).Raft(t.Context())
	require.NoError(t, err)
	require.NoError(t, s.Send(&kvdv1.RaftBatch{From: from, ToIncarnation: n.Self().GetIncarnation()}))
	ended := make(chan error, 1)
	go func() { ended <- s.RecvMsg(&kvdv1.RaftAck{}) }()
	synctest.Wait()
	return ended
}

func TestDuplicateStreams(t *testing.T) {
	run(t, "second process is rejected", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		from := nodes[0].Self()
		require.Empty(t, nodes[1].openStream(from), "one process may have several streams")
		from.BootId++
		requireReason(t, <-nodes[1].openStream(from), kvdv1.ErrorDetail_REASON_DUPLICATE_NODE)
	})
	run(t, "process at the node's address evicts the first", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[0].stop()
		synctest.Wait()
		from := nodes[0].Self()
		first, second := nodes[1].openStream(from), nodes[1].openStream(from)
		require.Empty(t, first)
		from.BootId++
		requireReason(t, <-nodes[1].openStream(from), kvdv1.ErrorDetail_REASON_DUPLICATE_NODE)

		require.NoError(t, nodes[0].listen())
		time.Sleep(3 * time.Second) // wait out the reconnection backoff
		require.Empty(t, nodes[1].openStream(nodes[0].Self()))
		requireReason(t, <-first, kvdv1.ErrorDetail_REASON_DUPLICATE_NODE)
		requireReason(t, <-second, kvdv1.ErrorDetail_REASON_DUPLICATE_NODE)
		require.Equal(t, []uint64{nodes[0].cfg.BootID}, nodes[1].inbound.otherBoots(1, 0))
	})
	run(t, "canceled stream is not admitted", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		require.NoError(t, nodes[0].listen()) // the node responds, but has no streams yet
		synctest.Wait()
		duplicate := nodes[0].Self()
		duplicate.BootId++
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := nodes[1].admit(ctx, duplicate, nodes[1].Identity().Incarnation())
		require.Equal(t, codes.Canceled, status.Code(err))
		require.False(t, nodes[1].Connected(1))
	})
	run(t, "outdated process does not evict the first", func(t *testing.T, e *env) {
		nodes := e.startCluster(2)
		nodes[0].stop()
		synctest.Wait()
		require.NoError(t, nodes[1].LoadBoots(vfs.Default, nodes[1].path))
		moved := nodes[0].Self()
		moved.BootId++
		moved.Boots = &kvdv1.BootHistory{Count: 1, BootIds: []uint64{moved.GetBootId()}}
		first := nodes[1].openStream(moved)

		require.NoError(t, nodes[0].listen())
		time.Sleep(3 * time.Second) // wait out the reconnection backoff
		requireReason(t, <-nodes[1].openStream(nodes[0].Self()), kvdv1.ErrorDetail_REASON_DUPLICATE_NODE)
		require.Empty(t, first)
	})
	run(t, "copy stops when the peers return", func(t *testing.T, e *env) {
		nodes := e.startCluster(3)
		nodes[1].stop()
		nodes[2].stop()
		c := e.start(nodes[0].clone(true))[0]
		e.start(nodes[1:]...)
		require.True(t, c.cfg.Life.Conflicted())
		err := <-c.cfg.Life.Fatal()
		require.ErrorIs(t, err, ErrRefused)
		require.ErrorContains(t, err, c.path)
		require.Empty(t, nodes[0].cfg.Life.Fatal())
	})
	run(t, "only continuous rejection is fatal", func(t *testing.T, e *env) {
		n := e.startCluster(1)[0]
		end := func(age time.Duration, err error) { n.StreamEnded(t.Context(), 2, time.Now().Add(-age), err) }
		end(0, DuplicateStatus(1))
		time.Sleep(2 * testDuplicateTimeout)
		end(0, rpcerr.ErrStarting)
		end(0, DuplicateStatus(1))
		require.Empty(t, n.cfg.Life.Fatal(), "another error interrupted the rejections")
		time.Sleep(2 * testDuplicateTimeout)
		end(2*testDuplicateTimeout, DuplicateStatus(1))
		require.Empty(t, n.cfg.Life.Fatal(), "the stream had been accepted")
		time.Sleep(testDuplicateTimeout)
		end(0, DuplicateStatus(1))
		require.Len(t, n.cfg.Life.Fatal(), 1)
	})
}

func TestSinceLastSeen(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		in := newInboundStreams(time.Now)
		requireAge := func(want time.Duration) {
			t.Helper()
			got, ok := in.sinceLastSeen(1)
			require.True(t, ok)
			require.Equal(t, want, got)
		}
		first := in.add(1, 10, false)
		time.Sleep(time.Second)
		requireAge(time.Second)
		second := in.add(1, 10, false)
		requireAge(0)
		time.Sleep(2 * time.Second)
		second.touch(time.Now())
		time.Sleep(3 * time.Second)
		requireAge(3 * time.Second)
		in.remove(1, second)
		requireAge(3 * time.Second)
		in.remove(1, first)
		requireAge(3 * time.Second)
		require.False(t, in.connected(1))
		_, ok := in.sinceLastSeen(2)
		require.False(t, ok)
	})
}
