package cache_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// writeOwnedBy writes and lists some files whose first run a node owns.
func writeOwnedBy(c *servertest.HostsFixture, node uint64, files, size int) []kvd.Item {
	for i := 0; files > 0; i++ {
		if key := fmt.Sprint("owned/", i); c.OwnedChunks(key, layout.ChunkSize, node) == 1 {
			c.WriteFile(key, size)
			files--
		}
	}
	return c.Pinned("owned/")
}

// remoteChunks returns how many of the model's chunks other hosts own.
func remoteChunks(c *servertest.HostsFixture) int {
	return servertest.ModelChunks - c.OwnedChunks(string(c.Model.Key), servertest.ModelSize, 1)
}

// peerChunks returns how many chunks' worth of bytes a node has read from others over a transport.
func peerChunks(t *testing.T, n *servertest.Node, transport string) (chunks int) {
	families, err := n.Metrics.Gather()
	require.NoError(t, err)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "kvd_cache_peer_bytes_total" && m.GetLabel()[1].GetValue() == transport {
				chunks += int(m.GetCounter().GetValue()) / layout.ChunkSize
			}
		}
	}
	return chunks
}

func TestRanksShareOneTransfer(t *testing.T) {
	testutil.Slow(t)
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		c.OnOrigin(func(string) error { time.Sleep(3 * time.Second); return nil })
		var ranks sync.WaitGroup
		for range 3 {
			sdk := c.Dial("data")
			ranks.Go(func() { assert.Equal(t, kvd.ChunkStats{Origin: servertest.ModelChunks}, c.Load(sdk, c.Model)) })
		}
		ranks.Wait()
		require.EqualValues(t, servertest.ModelSize, c.Driver.BytesRead.Load())
		require.Equal(t, remoteChunks(c), peerChunks(t, c.Nodes[0], "tcp"))
		require.Zero(t, readsFrom(t, c.Nodes[1], "origin"), "only the client's node counts a read")

		time.Sleep(2 * time.Minute) // longer than the overflow cache and the sessions last
		require.Equal(t, kvd.ChunkStats{Resident: servertest.ModelChunks}, c.Load(c.Dial("data"), c.Model), "a late rank")
		require.Equal(t, remoteChunks(c), peerChunks(t, c.Nodes[0], "tcp"))
		require.Zero(t, peerChunks(t, c.Nodes[0], "grpc"))
	}, func(cfg *server.Config) { cfg.ArenaBytes = 256 << 20 }) // with slots for the whole model
}

func TestWhatIsReadThroughTheHostsNode(t *testing.T) {
	testutil.Slow(t)
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		samples := [][]byte{c.WriteFile("a", layout.ChunkSize), c.WriteFile("b", layout.ChunkSize), c.WriteFile("c", 100<<10)}
		c.Client = c.Snapshot("")
		c.Warm(kvd.WarmOptions{})
		c.Epoch(c.Client, samples...)
		r, err := c.Client.Open(c.Ctx, c.Model.Key)
		require.NoError(t, err)
		defer r.Close()
		for i := range int64(servertest.ModelChunks) {
			_, err := r.ReadAt(make([]byte, 100<<10), (servertest.ModelChunks-1-i)*layout.ChunkSize)
			require.NoError(t, err)
		}
		require.Zero(t, peerChunks(t, c.Nodes[0], "tcp"), "samples come from their owners")

		_, err = io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{r}, make([]byte, 128<<10))
		require.NoError(t, err)
		require.InDelta(t, remoteChunks(c), peerChunks(t, c.Nodes[0], "tcp"), 2, "a sequential read, as of a mount")
		require.NotZero(t, readsFrom(t, c.Nodes[0], "peer"))
	})
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		c.Client = c.At(c.Warm(kvd.WarmOptions{}).Revision)
		const part = servertest.ModelSize/4 + 1000
		for offset := int64(0); offset < servertest.ModelSize; offset += part {
			r, err := c.Client.Open(c.Ctx, c.Model.Key)
			require.NoError(t, err)
			_, err = r.WriteRange(io.Discard, offset, part)
			require.NoError(t, err)
			require.NoError(t, r.Close())
		}
		time.Sleep(10 * time.Second) // until the client has reported its reads
		require.Equal(t, remoteChunks(c), peerChunks(t, c.Nodes[0], "tcp"))
		require.NotZero(t, servertest.Metric(t, c.Nodes[0], "kvd_read_bytes_total", "data"))
		for _, owner := range c.Nodes[1:] {
			direct := servertest.Metric(t, owner, "kvd_read_bytes_total", "data")
			require.Less(t, direct, float64(layout.BlockSize), "unaligned parts, as an S3 client reads them")
		}
	})
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		c.Load(c.Client, c.Model)
		require.Zero(t, peerChunks(t, c.Nodes[0], "verbs"), "each rank has its own NIC")
	})
}

func TestRanksShareWhenMemoryIsFull(t *testing.T) {
	testutil.Slow(t)
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		for i := range 90 {
			c.WriteFile(fmt.Sprint("s/", i), layout.ChunkSize)
		}
		const size = layout.RunChunks * layout.ChunkSize
		files := writeOwnedBy(c, 2, 5, size)
		c.Warm(kvd.WarmOptions{})
		evictions := c.Nodes[0].Store.Arena.Stats().Evictions
		for _, file := range files {
			require.Equal(t, kvd.ChunkStats{Peer: layout.RunChunks}, c.Load(c.Client, file))
		}
		other := c.Dial("data")
		for _, file := range files {
			chunks := c.Load(other, file)
			require.EqualValues(t, layout.RunChunks, chunks.Resident+chunks.Memory)
		}
		require.Equal(t, evictions, c.Nodes[0].Store.Arena.Stats().Evictions)
	}, func(cfg *server.Config) { cfg.ArenaBytes = twoSlotArena })
}

func TestEvictRemovesLocalCopies(t *testing.T) {
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		file := writeOwnedBy(c, 2, 1, 2*layout.ChunkSize)[0]
		c.Load(c.Client, file)
		evictAll(c.CacheFixture)
		require.Equal(t, kvd.ChunkStats{Origin: 2}, c.Load(c.Client, file))
	})
}

// damageMemory changes a byte of each of the model's chunks in the memory of the last node.
func damageMemory(c *servertest.HostsFixture) {
	m, err := layout.DecodeManifest(c.Model.Handle)
	require.NoError(c.T, err)
	memory := c.Nodes[2].Store.Arena.OpenNamespace(c.NamespaceID())
	for i := range m.Chunks() {
		key := layout.MakeCacheKey(m.ID, i)
		if at, _, ok := memory.OpenLocal().LocateValue(key[:], layout.ChunkSize); ok {
			memory.Regions()[rdma.RegionID(at.Region)].Bytes()[at.Offset]++
		}
	}
}

func TestDamagedMemoryIsNotServed(t *testing.T) {
	// With verbs, the client reads from the owners.
	servertest.WithHosts(t, "verbs", func(t *testing.T, c *servertest.HostsFixture) {
		c.Warm(kvd.WarmOptions{})
		damageMemory(c)
		c.Load(c.Client, c.Model)
	})
}

// Each fault is on the last node. It may cost that node's share of the cache, and no more.
func TestReadThroughSurvivesFaults(t *testing.T) {
	testutil.Slow(t)
	for name, test := range map[string]struct {
		fault func(*servertest.HostsFixture)
		lost  bool          // the node's chunks come from the origin
		limit time.Duration // of virtual time
	}{
		"hung":  {fault: func(c *servertest.HostsFixture) { c.Hung.Store(true) }, lost: true, limit: 2 * time.Second},
		"dead":  {fault: func(c *servertest.HostsFixture) { c.StopNode(2) }, lost: true, limit: time.Second},
		"wrong": {fault: damageMemory, lost: false, limit: time.Second},
		"late": {
			fault: func(c *servertest.HostsFixture) { c.Lag.Store(int64(300 * time.Millisecond)) },
			lost:  false,
			limit: time.Minute,
		},
		"partitioned NIC": {
			fault: func(c *servertest.HostsFixture) { c.Fabric.Partition("node 1", "node 3") },
			lost:  false,
			limit: 3 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
				c.Warm(kvd.WarmOptions{})
				var want int64
				if test.lost {
					want = int64(c.OwnedChunks(string(c.Model.Key), servertest.ModelSize, 3)) * layout.ChunkSize
				}
				test.fault(c)
				c.Driver.BytesRead.Store(0)
				start := time.Now()
				c.Load(c.Client, c.Model)
				require.Less(t, time.Since(start), test.limit)
				require.Equal(t, want, c.Driver.BytesRead.Load())
			})
		})
	}
}

func TestReadThroughAvoidsSlowNode(t *testing.T) {
	testutil.Slow(t)
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		items := writeOwnedBy(c, 3, 5, 100)
		c.Warm(kvd.WarmOptions{})
		c.Load(c.Client, c.Model)
		c.Lag.Store(int64(2500 * time.Millisecond))
		began := time.Now()
		for _, item := range items {
			require.Equal(t, kvdv1.Tier_TIER_ORIGIN, readThrough(c.CacheFixture, 0, item).GetTier())
		}
		require.Less(t, time.Since(began), 2500*time.Millisecond, "only the first read waits")
	})
}

func TestReadThroughReportsErrorsAndSurvivesItsNode(t *testing.T) {
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		failOrigin(c.CacheFixture, origin.ErrDenied)
		require.ErrorIs(t, c.Client.GetMany(c.Ctx, []kvd.Item{c.Model}, nil)[0].Err, kvd.ErrOriginDenied)
		restoreOrigin(c.CacheFixture)

		c.OnOrigin(func(string) error { time.Sleep(5 * time.Second); return nil })
		var rank sync.WaitGroup
		rank.Go(func() { c.Load(c.Client, c.Model) })
		time.Sleep(time.Second)
		c.StopNode(0)
		rank.Wait()
	})
}

func TestOverloadedHostsNodeIsBypassed(t *testing.T) {
	servertest.WithHosts(t, "tcp", func(t *testing.T, c *servertest.HostsFixture) {
		file := writeOwnedBy(c, 2, 1, 2*layout.ChunkSize)[0]
		c.Nodes[0].Access.Limiter.SetLimits(admission.Cost{Streams: admission.DefaultLimits.Streams})
		ctx, cancel := context.WithTimeout(c.Ctx, 10*time.Second)
		defer cancel()
		require.NoError(t, c.Client.GetMany(ctx, []kvd.Item{file}, nil)[0].Err)
		require.Zero(t, peerChunks(t, c.Nodes[0], "tcp"))
	})
}

// Two nodes that each take the other for the owner must not wait for each other.
func TestNodesThatDisagreeAboutTheOwner(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("model", layout.ChunkSize)
		item := c.Pinned("")[0]
		c.OnOrigin(func(string) error { time.Sleep(time.Second); return nil })
		var requests sync.WaitGroup
		for i, n := range c.Nodes[:2] {
			n.Cluster.Health.Of(uint64(i + 1)).Fail()
			n.Cluster.Health.Of(3).Fail()
			requests.Go(func() { assert.Equal(t, kvdv1.Tier_TIER_ORIGIN, readThrough(c, i, item).GetTier()) })
		}
		requests.Wait()
		require.NotZero(t, peerChunks(t, c.Nodes[0], "grpc")*peerChunks(t, c.Nodes[1], "grpc"))
	})
}

// readThrough asks a node for the first chunk of an object, as a client on its host would.
func readThrough(c *servertest.CacheFixture, node int, item kvd.Item) *kvdv1.FetchResponse_Result {
	m, err := layout.DecodeManifest(item.Handle)
	require.NoError(c.T, err)
	ctx, cancel := context.WithCancel(c.Ctx)
	defer cancel()
	stream, err := kvdv1.NewCacheClient(c.Conns[node]).Fetch(ctx)
	require.NoError(c.T, err)
	require.NoError(c.T, stream.Send(&kvdv1.FetchRequest{
		NamespaceId: c.NamespaceID(),
		Mode:        kvdv1.FetchRequest_MODE_READ_THROUGH,
		Chunks:      []*kvdv1.FetchRequest_Chunk{{Key: item.Key, Version: []byte(m.OriginVersion), Size: m.Size}},
	}))
	for {
		resp, err := stream.Recv()
		require.NoError(c.T, err)
		if len(resp.GetResults()) > 0 {
			return resp.GetResults()[0]
		}
	}
}

func TestJoinersAskThePreviousOwners(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		keys, _ := c.WriteSamples(80)
		revision := c.Warm(kvd.WarmOptions{}).Revision
		for range 3 {
			i := c.AddNode(c.Nodes[0].Address())
			c.Configs[i].Stores = c.Configs[0].Stores
			require.NoError(t, c.StartNode(i))
		}
		time.Sleep(2 * time.Second)
		c.Driver.BytesRead.Store(0)
		require.NotZero(t, c.Epoch(c.Client, keys[:25]...).Peer, "a live reader")
		require.Zero(t, c.Driver.BytesRead.Load())
		c.Client = c.At(revision)
		c.Driver.Requests.Store(0)
		require.NotZero(t, c.Epoch(c.Client, keys[25:50]...).Peer)
		require.Zero(t, c.Warm(kvd.WarmOptions{}).FetchedBytes)
		require.Zero(t, c.Driver.Requests.Load())
		require.Equal(t, kvd.ChunkStats{Memory: 80}, c.Epoch(c.Client, keys...), "the new owners have kept the chunks")

		c.StopNode(1) // a previous owner
		for i := range 20 {
			keys[i] = c.WriteFile(fmt.Sprint("new/", i), 100+i)
		}
		c.Client = c.Snapshot("")
		require.EqualValues(t, 20, c.Epoch(c.Client, keys[:20]...).Origin, "no node has these")

		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "later", Origin: "s3://aliases/later"})
		require.NoError(t, err)
		time.Sleep(time.Second)
		joiner := c.Nodes[5]
		require.False(t, joiner.Cache.Chunks.HasPreviousOwners(joiner.Cluster.Namespaces.ByName("later")))
	})
}

func TestReadThroughWithTLSAndTokens(t *testing.T) {
	t.Parallel()
	ca := testutil.NewCA(t, "nodes")
	rootFile := servertest.SecretFile(t, servertest.TokenOf(meta.RootTokenID, "root"))
	c := &servertest.CacheFixture{Ctx: t.Context(), Dir: t.TempDir(), Sizes: map[string]int{}}
	local := &shm.Provider{SocketDir: t.TempDir()}
	c.Cluster = servertest.Start(t, 2, 1, func(cfg *server.Config) {
		cfg.TLS = servertest.TLSFiles(t, ca, t.TempDir(), "127.0.0.1")
		cfg.TLS.ClientCAFile = cfg.TLS.PeerCAFile
		cfg.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: rootFile}
		cfg.Stores = []origin.Store{servertest.FilesStore(c.Dir)}
		secure, err := server.LoadTLS(cfg.TLS, slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		cfg.Providers = []rdma.Provider{&tcp.Provider{ServerTLS: secure.ServerConfig()}}
		if servertest.FounderID(cfg) == 1 {
			cfg.HostID = shm.HostID()
			cfg.Providers = append(cfg.Providers, local)
		}
	})
	c.ClientConfig = core.Config{Config: kvd.Config{
		Endpoints: []string{c.Nodes[0].Address()},
		TLS:       ca.Client(ca, time.Now().Add(time.Hour), "client.example"),
		TokenFile: rootFile,
	}}
	var err error
	c.Admin, err = admin.Dial(c.ClientConfig.Config)
	require.NoError(t, err)
	defer c.Admin.Close()
	_, err = c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "data", Origin: "s3://files", RequireTLS: true})
	require.NoError(t, err)
	c.Client = c.Dial("data")

	const size = 2 * layout.ChunkSize
	key := "model"
	for c.OwnedChunks(key, size, 2) == 0 {
		key += "x"
	}
	c.WriteFile(key, size)
	c.Warm(kvd.WarmOptions{})
	require.Equal(t, kvd.ChunkStats{Peer: 2}, c.Load(c.Client, c.Pinned("")[0]))
	require.Equal(t, 2, peerChunks(t, c.Nodes[0], "tcp"))

	// An owner that is overloaded refuses other nodes, as it would refuse their clients.
	c.Nodes[1].Access.Limiter.SetLimits(admission.Cost{Streams: admission.DefaultLimits.Streams})
	conn := c.Nodes[0].Cluster.Peers.ConnTo(2)
	stream, err := kvdv1.NewCacheClient(conn).Fetch(c.Ctx)
	require.NoError(t, err)
	req := &kvdv1.FetchRequest{NamespaceId: c.NamespaceID(), Mode: kvdv1.FetchRequest_MODE_READ}
	require.NoError(t, stream.Send(req))
	_, err = stream.Recv()
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(err))
}
