package session

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/tcpinfo"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// A busyConn claims that data keeps arriving until the time in until.
type busyConn struct {
	net.Conn
	until *atomic.Int64 // Unix nanoseconds
}

func (c busyConn) TCPInfo() tcpinfo.Info {
	active := min(time.Now().UnixNano(), c.until.Load())
	return tcpinfo.Info{Active: time.Unix(0, active), Received: uint64(active / 1000)}
}

// startBusy starts a cluster whose node 1, the leader, answers nothing, but delivers other data for d.
func startBusy(t *testing.T, d time.Duration) *fixture {
	var until atomic.Int64
	f := start(t, clienttest.Options{}, func(cfg *Config) {
		cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := clienttest.Network.Dial(ctx, addr)
			return busyConn{c, &until}, err
		}
	})
	until.Store(time.Now().Add(d).UnixNano())
	f.Locked(func() { f.Nodes[0].Hung = true })
	return f
}

// A request is abandoned only after its node has stopped delivering, and then as soon as without
// congestion.
func TestNodeThatDeliversIsAlive(t *testing.T) {
	const busy = 12 * time.Second
	runVirtual(t, "watched", func(t *testing.T) {
		f := startBusy(t, busy)
		began := time.Now()
		ctx, _, stop := f.c.Members.Node(1).Watch(t.Context())
		<-ctx.Done()
		require.ErrorIs(t, stop(), ErrSlow)
		require.WithinRange(t, time.Now(), began.Add(busy), began.Add(busy+600*time.Millisecond))
	})
	runVirtual(t, "cache call", func(t *testing.T) {
		f := startBusy(t, busy)
		began := time.Now()
		err := f.c.Members.Node(1).CallCache(t.Context(), func(call *conn.CacheCall) error {
			return call.Fetch(oneChunk, make([][]byte, 1), nil)
		})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.WithinRange(t, time.Now(), began.Add(busy), began.Add(busy+2*time.Second))
	})
	runVirtual(t, "bulk write", func(t *testing.T) {
		f := startBusy(t, busy)
		began := time.Now()
		call := LeaderCall{Cluster: f.c, Shard: f.c.Namespace().Shard(1), Op: "put", Bulk: true}
		err := call.Run(t.Context(), func(ctx context.Context, _ *Node, _ *conn.Remote) error {
			<-ctx.Done()
			return ctx.Err()
		})
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.WithinRange(t, time.Now(), began.Add(busy), began.Add(busy+f.c.cfg.ConnectTimeout))
	})
}

var oneChunk = &kvdv1.FetchRequest{Chunks: []*kvdv1.FetchRequest_Chunk{{Key: []byte(theKey)}}}

func TestBulkCallOutlastsCallTimeout(t *testing.T) {
	runVirtual(t, "redirected late", func(t *testing.T) {
		f := start(t, clienttest.Options{}, nil)
		attempts := 0
		call := LeaderCall{Cluster: f.c, Shard: f.c.Namespace().Shard(1), Op: "put", Bulk: true}
		err := call.Run(t.Context(), func(ctx context.Context, _ *Node, _ *conn.Remote) error {
			attempts++
			require.True(t, syncutil.Sleep(ctx, 2*f.c.cfg.CallTimeout), "the leader is alive")
			if attempts == 1 {
				return kvd.ErrUnavailable
			}
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 2, attempts)
	})
}

func TestVerdictBudget(t *testing.T) {
	runVirtual(t, "refill", func(t *testing.T) {
		var b verdictBudget
		available := func(nodes int) (n int) {
			for b.spend(nodes) {
				n++
			}
			return n
		}
		require.Equal(t, minVerdicts, available(8))
		time.Sleep(verdictInterval)
		require.Equal(t, 1, available(8))
		time.Sleep(time.Hour)
		require.Equal(t, 16, available(64))
	})
}

// A starvedConn leads to a process that takes delay to send each response.
type starvedConn struct {
	net.Conn
	ctx   context.Context
	delay time.Duration
	info  atomic.Pointer[tcpinfo.Info]
}

func (c *starvedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	syncutil.Sleep(c.ctx, c.delay)
	c.info.Store(&tcpinfo.Info{Active: time.Now(), Received: c.TCPInfo().Received + uint64(n)})
	return n, err
}

func (c *starvedConn) TCPInfo() tcpinfo.Info { return *cmp.Or(c.info.Load(), &tcpinfo.Info{}) }

// A node that counts as failed loses its chunks to other nodes, which fetch them again.
func TestSlowHandshakeIsNotAFailure(t *testing.T) {
	connect := func(t *testing.T, delay time.Duration) (took time.Duration, err error) {
		f := start(t, clienttest.Options{}, nil)
		c := f.dial(t, f.net, func(cfg *Config) {
			cfg.Endpoints = []string{f.Nodes[0].Addr}
			cfg.ConnectTimeout = 2 * time.Second
			cfg.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
				c, err := clienttest.Network.Dial(ctx, addr)
				if err != nil || addr != f.Nodes[2].Addr {
					return c, err
				}
				return &starvedConn{Conn: c, ctx: t.Context(), delay: delay}, nil
			}
		})
		began := time.Now()
		err = c.Members.Node(3).Connect(t.Context())
		return time.Since(began), err
	}
	runVirtual(t, "busy", func(t *testing.T) {
		// The delay applies to each read, and gRPC does not always split its responses alike. Three reads
		// exceed the first timeout, and the third timeout still allows eleven.
		took, err := connect(t, 700*time.Millisecond)
		require.NoError(t, err)
		require.Greater(t, took, 2*time.Second)
	})
	runVirtual(t, "hung", func(t *testing.T) {
		took, err := connect(t, time.Hour)
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.LessOrEqual(t, took, 2*time.Second)
	})
}
