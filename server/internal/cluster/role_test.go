package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCacheNodeServesClients(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		i := c.AddCacheNodes(1)[0]
		require.Nil(t, c.Nodes[i].Store.Host.Group(0))
		keys, _ := c.WriteSamples(100)

		cfg := c.ClientConfig
		cfg.Endpoints = []string{c.Nodes[i].Address()}
		operator, err := admin.Dial(cfg.Config)
		require.NoError(t, err)
		defer operator.Close()
		_, err = operator.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "new", Origin: "s3://aliases/new"})
		require.NoError(t, err)
		sdk := c.DialThrough(i, "new")
		_, err = sdk.Warm(c.Ctx, nil, kvd.WarmOptions{})
		require.NoError(t, err)
		require.Zero(t, c.Epoch(sdk, keys...).Origin)
		require.NotZero(t, c.Nodes[i].Cache.Disk.Stats().Entries)

		replicated := c.DialThrough(i, "default")
		_, err = replicated.Put(c.Ctx, []byte("key"), []byte("value"))
		require.NoError(t, err)
		c.RequireReadable()
		require.Empty(t, c.Nodes[i].Store.Replicas.All())
	})
}

// A client sends no write before it has the stream's header, so none can be in flight when a cache node stops.
func TestCacheNodeRefusesWriteStreams(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 1, 1)
		i := c.AddCacheNodes(1)[0]
		stream, err := kvdv1.NewKVClient(c.Conns[i]).Write(t.Context())
		require.NoError(t, err)
		header, err := stream.Header()
		require.NoError(t, err)
		require.Nil(t, header)
		_, err = stream.Recv()
		servertest.RequireReason(t, err, kvdv1.ErrorDetail_REASON_NO_REPLICA)
	})
}

func TestCacheNodeChecksTokens(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.StartAuth(t, 3, 1, func(cfg *server.Config) { cfg.Auth.AllowPlaintext = true })
		i := c.AddCacheNodes(1)[0]
		status := func(token string) error {
			_, err := c.ClusterClient(i).Status(servertest.WithToken(t.Context(), token), &kvdv1.StatusRequest{})
			return err
		}
		unknown := servertest.TokenOf("00000000000000ff", "secret")
		token := c.CreateToken(0, "default:read")
		time.Sleep(3 * time.Second)
		servertest.RequireReason(t, status(unknown), kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
		require.NoError(t, status(token))

		c.RevokeToken(token)
		time.Sleep(time.Second)
		require.Error(t, status(token))
	})
}

func TestGrowingWithCacheNodesMovesNoReplica(t *testing.T) {
	testutil.Slow(t)
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		configurations := func() (ids []uint64) {
			ids = append(ids, c.Nodes[0].Store.Host.Group(0).Status().ConfigID)
			for _, r := range c.Nodes[0].Store.Replicas.All() {
				require.Empty(t, c.Nodes[0].Cluster.ShardMap.Desired(r.Number))
				ids = append(ids, r.Raft.Status().ConfigID)
			}
			return ids
		}
		before := configurations()
		keys, _ := c.WriteSamples(300)
		added := c.ConfigureCacheNodes(29)
		c.MustStart(added...)
		c.AwaitListed(added...)
		time.Sleep(5 * time.Second)
		require.Len(t, c.Members(0).GetMembers(), 32)
		c.Epoch(c.Client, keys...)
		require.Equal(t, before, configurations())

		for _, i := range added[:25] {
			c.StopNode(i)
		}
		c.Epoch(c.Client, keys...)
		time.Sleep(15 * time.Second)
		require.Len(t, c.Members(added[25]).GetMembers(), 7)
		c.Epoch(c.Client, keys...)
		require.Equal(t, before, configurations())
	}, withBalancing, func(cfg *server.Config) { cfg.ReplaceAfter = 10 * time.Second })
}

func TestCacheNodeKeepsItsDrive(t *testing.T) {
	drive := t.TempDir()
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		i := c.AddCacheNodes(1, func(cfg *server.Config) { cfg.DiskCacheDirs = []string{drive} })[0]
		keys, _ := c.WriteSamples(100)
		c.Warm(kvd.WarmOptions{})
		require.NotZero(t, c.Nodes[i].Cache.Disk.Stats().Entries)
		c.Epoch(c.Client, keys...)
		restart := func(wantID uint64) {
			c.MustStart(i)
			c.AwaitListed(i)
			require.Equal(t, wantID, c.Nodes[i].Cluster.Members.NodeID())
			require.Len(t, c.Members(0).GetMembers(), 2)
			stats := c.Epoch(c.Dial("data"), keys...)
			require.Zero(t, stats.Origin)
			require.NotZero(t, stats.Disk)
			time.Sleep(5 * time.Second)
			require.Zero(t, c.Epoch(c.Client, keys...).Origin, "a client that has seen the node go uses it again")
		}

		c.StopNode(i)
		time.Sleep(5 * time.Second)
		require.Len(t, c.Members(0).GetMembers(), 1, "the node is forgotten")
		restart(2)

		c.StopNode(i)
		require.NoError(t, os.RemoveAll(c.Configs[i].DataDir))
		restart(3)
	}, withFastReplace)
}

func TestForgottenCacheNodeReturnsWithoutRestart(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 1, 1, withFastReplace)
		var cut atomic.Bool
		i := c.AddCacheNodes(1, func(cfg *server.Config) {
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				if cut.Load() {
					return nil, errors.New("partitioned")
				}
				return servertest.Dial(ctx, addr)
			}
		})[0]
		cut.Store(true)
		c.Nodes[i].Cluster.Peers.Forget(c.Nodes[0].Address())
		testutil.Eventually(t, "the node is forgotten", func() bool { return c.Nodes[0].Cluster.Registry.Find(2) == nil })

		other := c.AddNode(c.Configs[0].Join...)
		c.MustStart(other)
		require.EqualValues(t, 3, c.Nodes[other].Cluster.Members.NodeID(), "IDs are not reused")

		cut.Store(false)
		c.AwaitListed(i, other)
		time.Sleep(10 * time.Second)
		require.True(t, memberStatus(c, 2).GetLive())
		require.True(t, c.Nodes[i].Cluster.Members.Connected(1))
	})
}

func TestDecommissionedCacheNodeStops(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		i := c.AddCacheNodes(1)[0]
		servertest.RequireInvalidArgument(t, decommission(c, i, 1)) // a cache node cannot take a server's replicas
		require.NoError(t, decommission(c, i, 4))
		require.ErrorIs(t, <-c.Nodes[i].Fatal(), server.ErrRefused)
		require.Equal(t, meta.Removed, stateOf(c, 4))
	})
}

func TestLostCacheNodesNeedNoOperator(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		requireHealthy := func(nodes int, codes ...health.Code) {
			t.Helper()
			collected, err := c.Admin.Report(c.Ctx)
			require.NoError(t, err)
			report := health.Check(collected, health.Limits{})
			var found []health.Code
			for _, r := range report.Reasons {
				found = append(found, r.Code)
			}
			require.Equal(t, codes, found, "%+v", report)
			require.Equal(t, health.Healthy, report.Verdict)
			require.Equal(t, nodes, report.Nodes)
		}
		added := c.AddCacheNodes(2)
		time.Sleep(time.Second)
		requireHealthy(5)
		c.StopNode(added[0])
		c.StopNode(added[1])
		time.Sleep(time.Second)
		requireHealthy(5, health.CacheNodeAway)
		time.Sleep(10 * time.Second)
		requireHealthy(3)
	}, func(cfg *server.Config) { cfg.ReplaceAfter = 5 * time.Second })
}

// A node without a cluster does not know the hosts of the survivors, or of other members that call it.
func TestEmptySeedHearsSurvivorOverTLS(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		ca := testutil.NewCA(t, "nodes")
		c := servertest.Start(t, 1, 1, func(cfg *server.Config) {
			cfg.TLS = servertest.TLSFiles(t, ca, t.TempDir(), "127.0.0.1")
		})
		survivor := c.AddNode(c.Configs[0].Join...)
		c.Configs[survivor].ListenAddr = "10.0.0.2:7400"
		c.Configs[survivor].TLS = servertest.TLSFiles(t, ca, t.TempDir(), "10.0.0.2")
		c.MustStart(survivor)

		c.StopNode(0)
		c.Configs[0].DataDir = t.TempDir()
		c.Configs[0].BootstrapDelay = 4 * time.Second
		require.ErrorContains(t, c.StartNode(0), "refusing to create a second cluster: server 2")
	})
}

func TestRoleIsFixed(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 1, 1)
		c.AddCacheNodes(1)
		c.Stop()
		c.Configs[0].Role, c.Configs[1].Role = c.Configs[1].Role, c.Configs[0].Role
		for i, role := range []string{"server", "cache"} {
			err := c.StartNode(i)
			require.ErrorIs(t, err, server.ErrRefused)
			require.ErrorContains(t, err, fmt.Sprint("--role ", role))
		}
	})
}
