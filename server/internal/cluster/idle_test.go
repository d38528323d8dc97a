package cluster_test

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestIdleCacheNodeConnectsOnlyToServers(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		var dialer servertest.WatchedDialer
		defer dialer.Hung.Store(false)
		node := c.Nodes[c.AddCacheNodes(1, func(cfg *server.Config) { cfg.Dial = dialer.Dial })[0]]
		other := c.Nodes[c.AddCacheNodes(2)[0]].Cluster.Members.NodeID()
		locate := func() error {
			req := &kvdv1.FetchRequest{NamespaceId: c.NamespaceID(), Mode: kvdv1.FetchRequest_MODE_LOCATE}
			_, err := node.Cache.Chunks.MaintainAt(c.Ctx, other, req)
			return err
		}
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, dialer.Open.Load())
		require.Len(t, node.Cluster.Members.LivePeers(), 3)

		require.NoError(t, locate())
		require.EqualValues(t, 2, dialer.Open.Load())
		time.Sleep(peer.IdleTimeout + time.Second)
		require.EqualValues(t, 1, dialer.Open.Load())
		require.NoError(t, locate())

		// The node stops sending, but still hears the server.
		dialer.Hung.Store(true)
		began := time.Now()
		require.Error(t, locate())
		require.Less(t, time.Since(began), 3*time.Second)
		time.Sleep(15 * time.Second)
		require.False(t, memberStatus(c.Cluster, 2).GetLive())
	})
}

func TestCacheNodeUsesTheServersClock(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		ahead := &servertest.SkewedClock{Clock: clock.System}
		ahead.Offset.Store(int64(time.Hour))
		node := c.Nodes[c.AddCacheNodes(1, func(cfg *server.Config) { cfg.Clock = ahead })[0]]
		time.Sleep(2 * time.Second)
		require.WithinDuration(t, time.Now(), clock.Latest(node.Cluster.Members.Clock()), clock.MaxSkew)
	})
}

// A cache node of a single server compares two clocks, and cannot tell which of them is wrong.
func TestTokenExpiresDespiteASlowServerClock(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		serverClock := &servertest.SkewedClock{Clock: clock.System}
		c := servertest.StartAuth(t, 1, 1, func(cfg *server.Config) {
			cfg.Clock = serverClock
			cfg.Auth.PeerSecretFile = servertest.SecretFile(t, servertest.PeerSecret)
			cfg.Auth.AllowPlaintext = true
		})
		cacheNode := c.AddCacheNodes(1, func(cfg *server.Config) { cfg.Clock = clock.System })[0]
		token := c.CreateToken(time.Minute, "*:read")
		use := func() error {
			_, err := c.ClusterClient(cacheNode).ListNamespaces(servertest.WithToken(servertest.Context(t), token),
				&kvdv1.ListNamespacesRequest{})
			return err
		}
		serverClock.Offset.Store(int64(-time.Hour))
		time.Sleep(30 * time.Second)
		require.NoError(t, use())
		time.Sleep(time.Minute)
		require.Equal(t, codes.Unauthenticated, status.Code(use()))
	})
}

func TestCopyOfACacheNodeDoesNotStart(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 1, 1)
		original := c.AddCacheNodes(1)[0]
		time.Sleep(time.Second)
		duplicate := c.ConfigureCacheNodes(1, func(cfg *server.Config) {
			require.NoError(t, os.CopyFS(cfg.DataDir, os.DirFS(c.Configs[original].DataDir)))
			cfg.DuplicateTimeout = 2 * time.Second
		})[0]
		require.ErrorContains(t, c.StartNode(duplicate), "reported by node 1")
	})
}

func TestIdleClientIsQuiet(t *testing.T) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		var dialer servertest.WatchedDialer
		c.ClientConfig.Dialer = dialer.Dial
		key := c.WriteFile("sample", 100)
		job := c.Dial("data")
		c.Epoch(job, key)
		time.Sleep(5 * time.Second)

		dialer.Writes.Store(0)
		time.Sleep(70 * time.Second)
		require.EqualValues(t, 1, dialer.Writes.Load(), "one ping")
		require.EqualValues(t, 1, dialer.Open.Load())
	})
}
