package server

import (
	"context"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
)

// A watchedDialer counts the open connections and the writes of one node or client, and can make
// those writes hang.
type watchedDialer struct {
	open, writes atomic.Int64
	hung         atomic.Bool
}

func (d *watchedDialer) dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := testDial(ctx, addr)
	if err != nil {
		return nil, err
	}
	d.open.Add(1)
	return &watchedConn{Conn: conn, dialer: d}, nil
}

type watchedConn struct {
	net.Conn
	dialer *watchedDialer
	closed sync.Once
}

func (c *watchedConn) Write(p []byte) (int, error) {
	for c.dialer.hung.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	c.dialer.writes.Add(1)
	return c.Conn.Write(p)
}

func (c *watchedConn) Close() error {
	c.closed.Do(func() { c.dialer.open.Add(-1) })
	return c.Conn.Close()
}

func TestIdleCacheNodeConnectsOnlyToServers(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		var dialer watchedDialer
		defer dialer.hung.Store(false)
		node := c.nodes[c.addCacheNodes(1, func(cfg *Config) { cfg.Dial = dialer.dial })[0]]
		other := c.nodes[c.addCacheNodes(2)[0]].cluster.Members.NodeID()
		locate := func() error {
			req := &kvdv1.FetchRequest{NamespaceId: c.namespaceID(), Mode: kvdv1.FetchRequest_MODE_LOCATE}
			_, err := node.cache.Chunks.MaintainAt(c.ctx, other, req)
			return err
		}
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, dialer.open.Load())
		require.Len(t, node.cluster.Members.LivePeers(), 3)

		require.NoError(t, locate())
		require.EqualValues(t, 2, dialer.open.Load())
		time.Sleep(peer.IdleTimeout + time.Second)
		require.EqualValues(t, 1, dialer.open.Load())
		require.NoError(t, locate())

		// The node stops sending, but still hears the server.
		dialer.hung.Store(true)
		began := time.Now()
		require.Error(t, locate())
		require.Less(t, time.Since(began), 3*time.Second)
		time.Sleep(15 * time.Second)
		require.False(t, c.member(2).GetLive())
	})
}

func TestCacheNodeUsesTheServersClock(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		ahead := &aheadClock{Clock: clock.System}
		ahead.offset.Store(int64(time.Hour))
		node := c.nodes[c.addCacheNodes(1, func(cfg *Config) { cfg.Clock = ahead })[0]]
		time.Sleep(2 * time.Second)
		require.WithinDuration(t, time.Now(), clock.Latest(node.cluster.Members.Clock()), clock.MaxSkew)
	})
}

// A cache node of a single server compares two clocks, and cannot tell which of them is wrong.
func TestTokenExpiresDespiteASlowServerClock(t *testing.T) {
	virtual(t, func(t *testing.T) {
		serverClock := &aheadClock{Clock: clock.System}
		c := startAuthCluster(t, 1, 1, func(cfg *Config) {
			cfg.Clock = serverClock
			cfg.Auth.PeerSecretFile = secretFile(t, peerSecret)
			cfg.Auth.AllowPlaintext = true
		})
		cacheNode := c.addCacheNodes(1, func(cfg *Config) { cfg.Clock = clock.System })[0]
		token := c.token(time.Minute, "*:read")
		use := func() error {
			_, err := c.cluster(cacheNode).ListNamespaces(as(testContext(t), token), &kvdv1.ListNamespacesRequest{})
			return err
		}
		serverClock.offset.Store(int64(-time.Hour))
		time.Sleep(30 * time.Second)
		require.NoError(t, use())
		time.Sleep(time.Minute)
		require.Equal(t, codes.Unauthenticated, status.Code(use()))
	})
}

func TestCopyOfACacheNodeDoesNotStart(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 1, 1)
		original := c.addCacheNodes(1)[0]
		time.Sleep(time.Second)
		duplicate := c.configureCacheNodes(1, func(cfg *Config) {
			require.NoError(t, os.CopyFS(cfg.DataDir, os.DirFS(c.cfgs[original].DataDir)))
			cfg.DuplicateTimeout = 2 * time.Second
		})[0]
		require.ErrorContains(t, c.start(duplicate), "reported by node 1")
	})
}

func TestIdleClientIsQuiet(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		var dialer watchedDialer
		c.cfg.Dialer = dialer.dial
		key := c.write("sample", 100)
		job := c.dial("data")
		c.epoch(job, key)
		time.Sleep(5 * time.Second)

		dialer.writes.Store(0)
		time.Sleep(70 * time.Second)
		require.EqualValues(t, 1, dialer.writes.Load(), "one ping")
		require.EqualValues(t, 1, dialer.open.Load())
	})
}
