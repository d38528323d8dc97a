package server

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
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/testutil"
)

// addCacheNodes starts cache nodes with the stores and credentials of the first node, and returns
// their indexes once every node lists them. They join in order, which decides their partners.
func (c *testCluster) addCacheNodes(count int, change ...func(*Config)) []int {
	c.t.Helper()
	added := c.configureCacheNodes(count, change...)
	for _, i := range added {
		c.mustStart(i)
	}
	c.awaitListed(added...)
	return added
}

// configureCacheNodes is like addCacheNodes, but does not start the nodes.
func (c *testCluster) configureCacheNodes(count int, change ...func(*Config)) (added []int) {
	for range count {
		i := c.grow(c.cfgs[0].Join...)
		cfg := &c.cfgs[i]
		cfg.Role = kvdv1.Role_ROLE_CACHE
		cfg.Stores = c.cfgs[0].Stores
		cfg.Auth = c.cfgs[0].Auth
		for _, f := range change {
			f(cfg)
		}
		added = append(added, i)
	}
	return added
}

// awaitListed waits until all running nodes list the given ones with their capacities.
func (c *testCluster) awaitListed(nodes ...int) {
	c.t.Helper()
	for _, i := range nodes {
		id := c.nodes[i].cluster.Members.NodeID()
		for _, n := range c.nodes {
			eventually(c.t, "the node is listed", func() bool {
				if n == nil {
					return true
				}
				r := n.cluster.Registry.Find(id)
				return r != nil && (r.GetCacheBytes() > 0 || len(n.cfg.Stores) == 0)
			})
		}
	}
}

// dialThrough returns a client whose only endpoint is the node at index i.
func (c *cacheFixture) dialThrough(i int, namespace string) *core.Client {
	defer func(endpoints []string) { c.cfg.Endpoints = endpoints }(c.cfg.Endpoints)
	c.cfg.Endpoints = []string{c.nodes[i].Address()}
	return c.dial(namespace)
}

func TestCacheNodeServesClients(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		i := c.addCacheNodes(1)[0]
		require.Nil(t, c.nodes[i].store.Host.Group(0))
		keys, _ := c.writeSamples(100)

		cfg := c.cfg
		cfg.Endpoints = []string{c.nodes[i].Address()}
		operator, err := admin.Dial(cfg.Config)
		require.NoError(t, err)
		defer operator.Close()
		_, err = operator.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "new", Origin: "s3://files/new"})
		require.NoError(t, err)
		sdk := c.dialThrough(i, "new")
		_, err = sdk.Warm(c.ctx, nil, kvd.WarmOptions{})
		require.NoError(t, err)
		require.Zero(t, c.epoch(sdk, keys...).Origin)
		require.NotZero(t, c.nodes[i].cache.Disk.Stats().Entries)

		replicated := c.dialThrough(i, "default")
		_, err = replicated.Put(c.ctx, []byte("key"), []byte("value"))
		require.NoError(t, err)
		c.requireReadable()
		require.Empty(t, c.nodes[i].store.Replicas.All())
	})
}

func TestCacheNodeChecksTokens(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startAuthCluster(t, 3, 1, func(cfg *Config) { cfg.Auth.AllowPlaintext = true })
		i := c.addCacheNodes(1)[0]
		status := func(token string) error {
			_, err := c.cluster(i).Status(as(t.Context(), token), &kvdv1.StatusRequest{})
			return err
		}
		unknown := tokenOf("00000000000000ff", "secret")
		requireReason(t, status(unknown), kvdv1.ErrorDetail_REASON_NOT_READY, "it may have just been created")
		token := c.token(0, "default:read")
		time.Sleep(3 * time.Second)
		requireReason(t, status(unknown), kvdv1.ErrorDetail_REASON_UNAUTHENTICATED)
		require.NoError(t, status(token))

		c.revoke(token)
		time.Sleep(time.Second)
		require.Error(t, status(token))
	})
}

// The services of a cache node are those of a server, so each must cope with the lack of replicas.
func TestCacheNodeAnswersEveryMethod(t *testing.T) {
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		i := c.addCacheNodes(1)[0]
		for method := range allowedCallers {
			ctx, cancel := context.WithTimeout(c.ctx, time.Second)
			err := c.conns[i].Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{})
			cancel()
			require.NotContains(t, fmt.Sprint(err), "panic", method)
		}
		_, err := c.nodes[i].metrics.registry.Gather()
		require.NoError(t, err)
		require.NoError(t, c.nodes[i].life.Err())
	})
}

func TestGrowingWithCacheNodesMovesNoReplica(t *testing.T) {
	testutil.Slow(t)
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		configurations := func() (ids []uint64) {
			ids = append(ids, c.nodes[0].store.Host.Group(0).Status().ConfigID)
			for _, r := range c.nodes[0].store.Replicas.All() {
				require.Empty(t, c.nodes[0].cluster.ShardMap.Desired(r.Number))
				ids = append(ids, r.Raft.Status().ConfigID)
			}
			return ids
		}
		before := configurations()
		keys, _ := c.writeSamples(300)
		added := c.configureCacheNodes(29)
		c.mustStart(added...)
		c.awaitListed(added...)
		time.Sleep(5 * time.Second)
		require.Len(t, c.members(0).GetMembers(), 32)
		c.epoch(c.sdk, keys...)
		require.Equal(t, before, configurations())

		for _, i := range added[:25] {
			c.stopNode(i)
		}
		c.epoch(c.sdk, keys...)
		time.Sleep(15 * time.Second)
		require.Len(t, c.members(added[25]).GetMembers(), 7)
		c.epoch(c.sdk, keys...)
		require.Equal(t, before, configurations())
	}, withBalancing, func(cfg *Config) { cfg.ReplaceAfter = 10 * time.Second })
}

func TestCacheNodeKeepsItsDrive(t *testing.T) {
	drive := t.TempDir()
	withCache(t, 1, func(t *testing.T, c *cacheFixture) {
		i := c.addCacheNodes(1, func(cfg *Config) { cfg.DiskCacheDirs = []string{drive} })[0]
		keys, _ := c.writeSamples(100)
		c.warm(kvd.WarmOptions{})
		require.NotZero(t, c.nodes[i].cache.Disk.Stats().Entries)
		c.epoch(c.sdk, keys...)
		restart := func(wantID uint64) {
			c.mustStart(i)
			c.awaitListed(i)
			require.Equal(t, wantID, c.nodes[i].cluster.Members.NodeID())
			require.Len(t, c.members(0).GetMembers(), 2)
			stats := c.epoch(c.dial("data"), keys...)
			require.Zero(t, stats.Origin)
			require.NotZero(t, stats.Disk)
			time.Sleep(5 * time.Second)
			require.Zero(t, c.epoch(c.sdk, keys...).Origin, "a client that has seen the node go uses it again")
		}

		c.stopNode(i)
		time.Sleep(5 * time.Second)
		require.Len(t, c.members(0).GetMembers(), 1, "the node is forgotten")
		restart(2)

		c.stopNode(i)
		require.NoError(t, os.RemoveAll(c.cfgs[i].DataDir))
		restart(3)
	}, withFastReplace)
}

func TestForgottenCacheNodeReturnsWithoutRestart(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 1, 1, withFastReplace)
		var cut atomic.Bool
		i := c.addCacheNodes(1, func(cfg *Config) {
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				if cut.Load() {
					return nil, errors.New("partitioned")
				}
				return testDial(ctx, addr)
			}
		})[0]
		cut.Store(true)
		c.nodes[i].cluster.Peers.Forget(c.nodes[0].Address())
		eventually(t, "the node is forgotten", func() bool { return c.nodes[0].cluster.Registry.Find(2) == nil })

		other := c.grow(c.cfgs[0].Join...)
		c.mustStart(other)
		require.EqualValues(t, 3, c.nodes[other].cluster.Members.NodeID(), "IDs are not reused")

		cut.Store(false)
		c.awaitListed(i, other)
		time.Sleep(10 * time.Second)
		require.True(t, c.member(2).GetLive())
		require.True(t, c.nodes[i].cluster.Members.Connected(1))
	})
}

func TestDecommissionedCacheNodeStops(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 3, 1)
		i := c.addCacheNodes(1)[0]
		requireInvalidArgument(t, c.decommission(i, 1)) // a cache node cannot take a server's replicas
		require.NoError(t, c.decommission(i, 4))
		require.ErrorIs(t, <-c.nodes[i].Fatal(), ErrRefused)
		require.Equal(t, meta.Removed, c.stateOf(4))
	})
}

func TestLostCacheNodesNeedNoOperator(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		requireHealthy := func(nodes int, codes ...health.Code) {
			t.Helper()
			collected, err := c.admin.Report(c.ctx)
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
		added := c.addCacheNodes(2)
		time.Sleep(time.Second)
		requireHealthy(5)
		c.stopNode(added[0])
		c.stopNode(added[1])
		time.Sleep(time.Second)
		requireHealthy(5, health.CacheNodeAway)
		time.Sleep(10 * time.Second)
		requireHealthy(3)
	}, func(cfg *Config) { cfg.ReplaceAfter = 5 * time.Second })
}

// A node without a cluster does not know the hosts of the survivors, or of other members that call it.
func TestEmptySeedHearsSurvivorOverTLS(t *testing.T) {
	virtual(t, func(t *testing.T) {
		ca := testutil.NewCA(t, "nodes")
		c := startCluster(t, 1, 1, func(cfg *Config) { cfg.TLS = tlsFiles(t, ca, t.TempDir(), "127.0.0.1") })
		survivor := c.grow(c.cfgs[0].Join...)
		c.cfgs[survivor].ListenAddr = "10.0.0.2:7400"
		c.cfgs[survivor].TLS = tlsFiles(t, ca, t.TempDir(), "10.0.0.2")
		c.mustStart(survivor)

		c.stopNode(0)
		c.cfgs[0].DataDir = t.TempDir()
		c.cfgs[0].BootstrapDelay = 4 * time.Second
		require.ErrorContains(t, c.start(0), "refusing to create a second cluster: server 2")
	})
}

func TestRoleIsFixed(t *testing.T) {
	virtual(t, func(t *testing.T) {
		c := startCluster(t, 1, 1)
		c.addCacheNodes(1)
		c.stop()
		c.cfgs[0].Role, c.cfgs[1].Role = c.cfgs[1].Role, c.cfgs[0].Role
		for i, role := range []string{"server", "cache"} {
			err := c.start(i)
			require.ErrorIs(t, err, ErrRefused)
			require.ErrorContains(t, err, fmt.Sprint("--role ", role))
		}
	})
}
