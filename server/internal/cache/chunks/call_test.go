package chunks

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// silentMember is a cluster in which node 2 has not been heard for some time, but others have.
type silentMember struct {
	peer.Dialer
	silence time.Duration
}

func (silentMember) Members() ([]*kvdv1.Member, uint64) { return nil, 0 }

func (silentMember) Node(uint64) *kvdv1.NodeRecord { return nil }

func (silentMember) SinceAnyHeartbeat(uint64) time.Duration { return 0 }

func (m silentMember) Unresponsive(_ raft.NodeID, limit time.Duration) bool {
	return m.silence >= limit
}

func newWatchingReader(silence time.Duration) *Reader {
	cluster := silentMember{silence: silence}
	return NewReader(Config{Members: cluster, Dialer: cluster})
}

func TestWaitForMemoryIsNotAStall(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		reserve := func(r *Reader) error {
			require.True(t, r.readMemory.TryAcquire(r.cfg.ReadBytes))
			others := time.AfterFunc(3*maxStall, func() { r.readMemory.Release(r.cfg.ReadBytes) })
			defer others.Stop()
			return r.watch(t.Context(), 2, func(ctx context.Context, progress func()) error {
				return (&transfer{reader: r, progress: progress}).reserve(ctx, 1)
			})
		}
		require.NoError(t, reserve(newWatchingReader(0)))
		require.ErrorIs(t, reserve(newWatchingReader(2*hungAfter)), errHung)
	})
}

// meteredConn is a connection over which data last arrived at the given time.
type meteredConn struct {
	rdma.Conn
	active time.Time
}

func (meteredConn) Err() error { return nil }

func (c meteredConn) LinkInfo() tcpinfo.Info { return tcpinfo.Info{Active: c.active} }

func TestNodeThatDeliversDataDoesNotHang(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		r := newWatchingReader(2 * hungAfter)
		require.True(t, r.hangs(2))

		s := &session{opened: make(chan struct{}), conn: meteredConn{active: time.Now()}}
		close(s.opened)
		r.sessions.all[sessionKey{node: 2}] = s
		require.False(t, r.hangs(2))

		time.Sleep(hungAfter)
		require.True(t, r.hangs(2))
	})
}
