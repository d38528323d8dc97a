package cluster_test

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A countedClient remembers the addresses to which it has opened gRPC connections.
type countedClient struct {
	*core.Client
	dialed sync.Map
}

func dialCounted(c *servertest.CacheFixture, host string) *countedClient {
	counted := &countedClient{}
	c.ClientConfig.HostID = host
	c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
		counted.dialed.Store(addr, true)
		return servertest.Dial(ctx, addr)
	}
	counted.Client = c.Dial("data")
	return counted
}

// nodes returns how many nodes the client has contacted, after any background work.
func (c *countedClient) nodes(t *testing.T) (count int) {
	time.Sleep(3 * time.Second)
	for _, p := range c.Stats().Peers {
		_, dialed := c.dialed.Load(p.Address)
		require.Equal(t, dialed, !p.Idle, "%+v", p)
		require.Equal(t, dialed, p.Connections > 0, "%+v", p)
		if dialed {
			count++
		}
	}
	return count
}

func (c *countedClient) requireOneSided(t *testing.T) {
	require.Zero(t, c.Stats().ChunkRPCBytes)
	require.Empty(t, c.Stats().Fallbacks)
}

func TestClientsConnectOnlyToTheNodesTheyNeed(t *testing.T) {
	testutil.Slow(t)
	const (
		nodes = 9
		size  = 4 * layout.RunChunks * layout.ChunkSize
	)
	servertest.Virtual(t, func(t *testing.T) {
		fabric, err := simnic.New(simnic.Config{Clock: struct{ clock.Clock }{clock.System}})
		require.NoError(t, err)
		t.Cleanup(fabric.Close)
		c := servertest.StartCache(t, nodes, func(cfg *server.Config) {
			cfg.ArenaBytes = 256 << 20 // with slots for the whole model
			cfg.HostID = fmt.Sprint("host ", servertest.FounderID(cfg))
			cfg.Providers = []rdma.Provider{servertest.RenameProvider(fabric.Host(cfg.HostID), "tcp")}
		})
		c.ClientConfig.Transport = kvd.TransportAuto
		c.ClientConfig.Providers = []rdma.Provider{servertest.RenameProvider(fabric.Host("client"), "tcp")}
		c.WriteFile("model", size)
		c.WriteFile("sample", 100<<10)
		c.Warm(kvd.WarmOptions{})
		items := c.Pinned("")
		model, sample := items[0], items[1]

		reader := dialCounted(c, "elsewhere")
		require.Equal(t, 1, reader.nodes(t), "the endpoint")
		require.Len(t, reader.Stats().Peers, nodes)
		require.Equal(t, kvd.ChunkStats{Resident: 1}, c.Load(reader.Client, sample))
		require.LessOrEqual(t, reader.nodes(t), 2, "and the owner")
		_, err = reader.Get(c.Ctx, []byte("absent"))
		require.ErrorIs(t, err, kvd.ErrNotFound)
		require.Less(t, reader.nodes(t), nodes, "and the replicas of the catalog")
		reader.requireOneSided(t)

		rank := dialCounted(c, "host 7")
		require.NotZero(t, c.Load(rank.Client, model).Peer)
		require.Equal(t, 2, rank.nodes(t), "the endpoint and the host's node")
		rank.requireOneSided(t)

		orphan := dialCounted(c, "elsewhere")
		c.StopNode(0)
		require.Equal(t, 3, orphan.nodes(t), "the endpoint and two others")
		_, err = orphan.Get(c.Ctx, sample.Key)
		require.NoError(t, err, "after the loss of the only node that it knew")
	})
}
