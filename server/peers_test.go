package server

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/testutil"
)

const (
	modelChunks = 6 * layout.RunChunks
	modelSize   = modelChunks * layout.ChunkSize
)

// renamedProvider makes a simulated NIC pass for another transport.
type renamedProvider struct {
	rdma.Provider
	name string
}

func (p renamedProvider) Name() string { return p.name }

// hostsFixture is a cluster of three hosts. Its clients are on the host of the first node.
type hostsFixture struct {
	*cacheFixture
	fabric *simnic.Fabric
	model  kvd.Item
	hung   atomic.Bool  // nothing passes between the last node and the others
	lag    atomic.Int64 // delays its responses to them, in nanoseconds
}

// faultyConn is a connection between the last node of a hostsFixture and another.
type faultyConn struct {
	net.Conn
	c *hostsFixture
}

func (f faultyConn) Write(p []byte) (int, error) {
	for f.c.hung.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	return f.Conn.Write(p)
}

// withHosts calls f with a listed model that no node has read. Clients reach the other hosts over the
// named transport.
func withHosts(t *testing.T, transport string, f func(*testing.T, *hostsFixture), change ...func(*Config)) {
	virtual(t, func(t *testing.T) {
		timers := struct{ clock.Clock }{clock.System} // with clock.System itself the fabric would spin
		fabric, err := simnic.New(simnic.Config{Clock: timers, Delay: simnic.Range{Max: time.Millisecond}})
		require.NoError(t, err)
		t.Cleanup(fabric.Close)
		c := &hostsFixture{fabric: fabric}
		defer c.hung.Store(false)
		defer c.lag.Store(0)
		connect := func(cfg *Config) {
			id := founderID(cfg)
			cfg.Providers = []rdma.Provider{renamedProvider{fabric.Host(fmt.Sprint("node ", id)), transport}}
			if id == 1 {
				cfg.HostID = shm.HostID()
				cfg.Providers = append(cfg.Providers, renamedProvider{fabric.Host("memory"), "shm"})
			}
			last := cfg.Join[2]
			cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := testDial(ctx, addr)
				if err == nil && addr == last {
					conn = laggingConn{conn, &c.lag}
				}
				if err == nil && (id == 3 || addr == last) {
					conn = faultyConn{conn, c}
				}
				return conn, err
			}
		}
		c.cacheFixture = newCacheFixture(t, 3, append(change, connect)...)
		c.cfg.Transport = kvd.TransportAuto
		c.cfg.Providers = []rdma.Provider{
			renamedProvider{fabric.Host("client memory"), "shm"},
			renamedProvider{fabric.Host("client"), transport},
		}
		c.sdk = c.dial("data")
		c.model = c.addModel("model", modelSize)
		f(t, c)
	})
}

// addModel writes and lists a file of which every node owns some chunks.
func (c *hostsFixture) addModel(prefix string, size int) kvd.Item {
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		if c.owned(key, size, 1) > 0 && c.owned(key, size, 2) > 0 && c.owned(key, size, 3) > 0 {
			c.write(key, size)
			return c.pinned(key)[0]
		}
	}
}

// writeOwnedBy writes and lists some files whose first run a node owns.
func (c *hostsFixture) writeOwnedBy(node uint64, files, size int) []kvd.Item {
	for i := 0; files > 0; i++ {
		if key := fmt.Sprint("owned/", i); c.owned(key, layout.ChunkSize, node) == 1 {
			c.write(key, size)
			files--
		}
	}
	return c.pinned("owned/")
}

func (c *cacheFixture) namespaceID() uint32 {
	return c.nodes[0].cluster.Namespaces.ByName("data").GetId()
}

// owned returns how many chunks of a file a node owns while all are healthy.
func (c *cacheFixture) owned(key string, size int, node uint64) (chunks int) {
	reader := c.nodes[0].cache.Chunks
	for i := range int64(size / layout.ChunkSize) {
		if reader.Owner(reader.Nodes(), c.namespaceID(), key, i) == node {
			chunks++
		}
	}
	return chunks
}

// remoteChunks returns how many of the model's chunks other hosts own.
func (c *hostsFixture) remoteChunks() int {
	return modelChunks - c.owned(string(c.model.Key), modelSize, 1)
}

// load reads a file, checks it and returns where its chunks came from.
func (c *cacheFixture) load(sdk *core.Client, item kvd.Item) kvd.ChunkStats {
	before := sdk.Stats()
	r := sdk.GetMany(c.ctx, []kvd.Item{item}, nil)[0]
	if assert.NoError(c.t, r.Err) {
		assert.True(c.t, bytes.Equal(randomValue(c.sizes[string(item.Key)]), r.Value.Data), "wrong contents")
	}
	return sdk.Stats().Sub(before).Chunks
}

// peerChunks returns how many chunks' worth of bytes a node has read from others over a transport.
func peerChunks(t *testing.T, n *Node, transport string) (chunks int) {
	families, err := n.metrics.registry.Gather()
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
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		c.onOrigin(func(string) error { time.Sleep(3 * time.Second); return nil })
		var ranks sync.WaitGroup
		for range 3 {
			sdk := c.dial("data")
			ranks.Go(func() { assert.Equal(t, kvd.ChunkStats{Origin: modelChunks}, c.load(sdk, c.model)) })
		}
		ranks.Wait()
		require.EqualValues(t, modelSize, c.driver.bytesRead.Load())
		require.Equal(t, c.remoteChunks(), peerChunks(t, c.nodes[0], "tcp"))
		require.Zero(t, readsFrom(t, c.nodes[1], "origin"), "only the client's node counts a read")

		time.Sleep(2 * time.Minute) // longer than the overflow cache and the sessions last
		require.Equal(t, kvd.ChunkStats{OneSided: modelChunks}, c.load(c.dial("data"), c.model), "a late rank")
		require.Equal(t, c.remoteChunks(), peerChunks(t, c.nodes[0], "tcp"))
		require.Zero(t, peerChunks(t, c.nodes[0], "grpc"))
	}, func(cfg *Config) { cfg.ArenaBytes = 256 << 20 }) // with slots for the whole model
}

func TestWhatIsReadThroughTheHostsNode(t *testing.T) {
	testutil.Slow(t)
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		samples := [][]byte{c.write("a", layout.ChunkSize), c.write("b", layout.ChunkSize), c.write("c", 100<<10)}
		c.sdk = c.snapshot("")
		c.warm(kvd.WarmOptions{})
		c.epoch(c.sdk, samples...)
		r, err := c.sdk.Open(c.ctx, c.model.Key)
		require.NoError(t, err)
		defer r.Close()
		for i := range int64(modelChunks) {
			_, err := r.ReadAt(make([]byte, 100<<10), (modelChunks-1-i)*layout.ChunkSize)
			require.NoError(t, err)
		}
		require.Zero(t, peerChunks(t, c.nodes[0], "tcp"), "samples come from their owners")

		_, err = io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{r}, make([]byte, 128<<10))
		require.NoError(t, err)
		require.InDelta(t, c.remoteChunks(), peerChunks(t, c.nodes[0], "tcp"), 2, "a sequential read, as of a mount")
		require.NotZero(t, readsFrom(t, c.nodes[0], "peer"))
	})
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		c.sdk = c.at(c.warm(kvd.WarmOptions{}).Revision)
		const part = modelSize/4 + 1000
		for offset := int64(0); offset < modelSize; offset += part {
			r, err := c.sdk.Open(c.ctx, c.model.Key)
			require.NoError(t, err)
			_, err = r.WriteRange(io.Discard, offset, part)
			require.NoError(t, err)
			require.NoError(t, r.Close())
		}
		time.Sleep(10 * time.Second) // until the client has reported its reads
		require.Equal(t, c.remoteChunks(), peerChunks(t, c.nodes[0], "tcp"))
		require.NotZero(t, counted(t, c.nodes[0], "kvd_one_sided_read_bytes_total", "data"))
		for _, owner := range c.nodes[1:] {
			direct := counted(t, owner, "kvd_one_sided_read_bytes_total", "data")
			require.Less(t, direct, float64(layout.BlockSize), "unaligned parts, as an S3 client reads them")
		}
	})
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) {
		c.load(c.sdk, c.model)
		require.Zero(t, peerChunks(t, c.nodes[0], "verbs"), "each rank has its own NIC")
	})
}

func TestRanksShareWhenMemoryIsFull(t *testing.T) {
	testutil.Slow(t)
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		for i := range 90 {
			c.write(fmt.Sprint("s/", i), layout.ChunkSize)
		}
		const size = layout.RunChunks * layout.ChunkSize
		files := c.writeOwnedBy(2, 5, size)
		c.warm(kvd.WarmOptions{})
		evictions := c.nodes[0].store.Arena.Stats().Evictions
		for _, file := range files {
			require.Equal(t, kvd.ChunkStats{Peer: layout.RunChunks}, c.load(c.sdk, file))
		}
		other := c.dial("data")
		for _, file := range files {
			chunks := c.load(other, file)
			require.EqualValues(t, layout.RunChunks, chunks.OneSided+chunks.Memory)
		}
		require.Equal(t, evictions, c.nodes[0].store.Arena.Stats().Evictions)
	}, func(cfg *Config) { cfg.ArenaBytes = twoSlotArena })
}

func TestEvictRemovesLocalCopies(t *testing.T) {
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		file := c.writeOwnedBy(2, 1, 2*layout.ChunkSize)[0]
		c.load(c.sdk, file)
		c.evict()
		require.Equal(t, kvd.ChunkStats{Origin: 2}, c.load(c.sdk, file))
	})
}

// damageMemory changes a byte of each of the model's chunks in the memory of the last node.
func (c *hostsFixture) damageMemory() {
	m, err := layout.DecodeManifest(c.model.Handle)
	require.NoError(c.t, err)
	memory := c.nodes[2].store.Arena.OpenNamespace(c.namespaceID())
	for i := range m.Chunks() {
		key := layout.MakeCacheKey(m.ID, i)
		if at, _, ok := memory.OpenLocal().LocateValue(key[:], layout.ChunkSize); ok {
			memory.Regions()[rdma.RegionID(at.Region)].Bytes()[at.Offset]++
		}
	}
}

func TestDamagedMemoryIsNotServed(t *testing.T) {
	withHosts(t, "verbs", func(t *testing.T, c *hostsFixture) { // so that the client reads from the owners
		c.warm(kvd.WarmOptions{})
		c.damageMemory()
		c.load(c.sdk, c.model)
	})
}

// Each fault is on the last node. It may cost that node's share of the cache, and no more.
func TestReadThroughSurvivesFaults(t *testing.T) {
	testutil.Slow(t)
	for name, test := range map[string]struct {
		fault func(*hostsFixture)
		lost  bool          // the node's chunks come from the origin
		limit time.Duration // of virtual time
	}{
		"hung":  {fault: func(c *hostsFixture) { c.hung.Store(true) }, lost: true, limit: 2 * time.Second},
		"dead":  {fault: func(c *hostsFixture) { c.stopNode(2) }, lost: true, limit: time.Second},
		"wrong": {fault: (*hostsFixture).damageMemory, lost: false, limit: time.Second},
		"late": {
			fault: func(c *hostsFixture) { c.lag.Store(int64(300 * time.Millisecond)) },
			lost:  false,
			limit: time.Minute,
		},
		"partitioned NIC": {
			fault: func(c *hostsFixture) { c.fabric.Partition("node 1", "node 3") },
			lost:  false,
			limit: 3 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
				c.warm(kvd.WarmOptions{})
				var want int64
				if test.lost {
					want = int64(c.owned(string(c.model.Key), modelSize, 3)) * layout.ChunkSize
				}
				test.fault(c)
				c.driver.bytesRead.Store(0)
				start := time.Now()
				c.load(c.sdk, c.model)
				require.Less(t, time.Since(start), test.limit)
				require.Equal(t, want, c.driver.bytesRead.Load())
			})
		})
	}
}

func TestReadThroughAvoidsSlowNode(t *testing.T) {
	testutil.Slow(t)
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		items := c.writeOwnedBy(3, 5, 100)
		c.warm(kvd.WarmOptions{})
		c.load(c.sdk, c.model)
		c.lag.Store(int64(2500 * time.Millisecond))
		began := time.Now()
		for _, item := range items {
			require.Equal(t, kvdv1.Tier_TIER_ORIGIN, c.readThrough(0, item).GetTier())
		}
		require.Less(t, time.Since(began), 2500*time.Millisecond, "only the first read waits")
	})
}

func TestReadThroughKeepsTheBytesOfATag(t *testing.T) {
	testutil.Slow(t)
	d := newVersionedDir(t)
	store := origin.Store{URL: "s3://versioned/", Open: func(string) (origin.Driver, error) { return d, nil }}
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		const size = 16 * layout.RunChunks * layout.ChunkSize // so that other nodes own a part
		d.write(t, "model", size)
		d.write(t, "other", 1) // an empty directory would pass for a missing mount
		_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "v", Origin: "s3://versioned"})
		require.NoError(t, err)
		sdk := c.dial("v")
		_, err = sdk.Tag(c.ctx, "v1", "")
		require.NoError(t, err)
		tagged, err := sdk.At(c.ctx, "v1")
		require.NoError(t, err)
		d.retire(t, "model")

		v, err := tagged.Get(c.ctx, []byte("model"))
		require.NoError(t, err)
		require.True(t, bytes.Equal(randomValue(size), v.Data))
		require.NotZero(t, counted(t, c.nodes[0], "kvd_cache_peer_bytes_total", "v"))
	}, func(cfg *Config) { cfg.Stores = append(cfg.Stores, store) })
}

func TestReadThroughReportsErrorsAndSurvivesItsNode(t *testing.T) {
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		c.failOrigin(origin.ErrDenied)
		require.ErrorIs(t, c.sdk.GetMany(c.ctx, []kvd.Item{c.model}, nil)[0].Err, kvd.ErrOriginDenied)
		c.restoreOrigin()

		c.onOrigin(func(string) error { time.Sleep(5 * time.Second); return nil })
		var rank sync.WaitGroup
		rank.Go(func() { c.load(c.sdk, c.model) })
		time.Sleep(time.Second)
		c.stopNode(0)
		rank.Wait()
	})
}

func TestOverloadedHostsNodeIsBypassed(t *testing.T) {
	withHosts(t, "tcp", func(t *testing.T, c *hostsFixture) {
		file := c.writeOwnedBy(2, 1, 2*layout.ChunkSize)[0]
		c.nodes[0].access.Limiter.SetLimits(admission.Cost{Streams: admission.DefaultLimits.Streams})
		ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		defer cancel()
		require.NoError(t, c.sdk.GetMany(ctx, []kvd.Item{file}, nil)[0].Err)
		require.Zero(t, peerChunks(t, c.nodes[0], "tcp"))
	})
}

// Two nodes that each take the other for the owner must not wait for each other.
func TestNodesThatDisagreeAboutTheOwner(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		c.write("model", layout.ChunkSize)
		item := c.pinned("")[0]
		c.onOrigin(func(string) error { time.Sleep(time.Second); return nil })
		var requests sync.WaitGroup
		for i, n := range c.nodes[:2] {
			n.cluster.Health.Of(uint64(i + 1)).Fail()
			n.cluster.Health.Of(3).Fail()
			requests.Go(func() { assert.Equal(t, kvdv1.Tier_TIER_ORIGIN, c.readThrough(i, item).GetTier()) })
		}
		requests.Wait()
		require.NotZero(t, peerChunks(t, c.nodes[0], "grpc")*peerChunks(t, c.nodes[1], "grpc"))
	})
}

// readThrough asks a node for the first chunk of an object, as a client on its host would.
func (c *cacheFixture) readThrough(node int, item kvd.Item) *kvdv1.FetchResponse_Result {
	m, err := layout.DecodeManifest(item.Handle)
	require.NoError(c.t, err)
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	stream, err := kvdv1.NewCacheClient(c.conns[node]).Fetch(ctx)
	require.NoError(c.t, err)
	require.NoError(c.t, stream.Send(&kvdv1.FetchRequest{
		NamespaceId: c.namespaceID(),
		Mode:        kvdv1.FetchRequest_MODE_READ_THROUGH,
		Chunks:      []*kvdv1.FetchRequest_Chunk{{Key: item.Key, Version: []byte(m.OriginVersion), Size: m.Size}},
	}))
	for {
		resp, err := stream.Recv()
		require.NoError(c.t, err)
		if len(resp.GetResults()) > 0 {
			return resp.GetResults()[0]
		}
	}
}

func TestJoinersAskThePreviousOwners(t *testing.T) {
	withCache(t, 3, func(t *testing.T, c *cacheFixture) {
		keys, _ := c.writeSamples(80)
		revision := c.warm(kvd.WarmOptions{}).Revision
		for range 3 {
			i := c.grow(c.nodes[0].Address())
			c.cfgs[i].Stores = c.cfgs[0].Stores
			require.NoError(t, c.start(i))
		}
		time.Sleep(2 * time.Second)
		c.driver.bytesRead.Store(0)
		require.NotZero(t, c.epoch(c.sdk, keys[:25]...).Peer, "a live reader")
		require.Zero(t, c.driver.bytesRead.Load())
		c.sdk = c.at(revision)
		c.driver.requests.Store(0)
		require.NotZero(t, c.epoch(c.sdk, keys[25:50]...).Peer)
		require.Zero(t, c.warm(kvd.WarmOptions{}).FetchedBytes)
		require.Zero(t, c.driver.requests.Load())
		require.Equal(t, kvd.ChunkStats{Memory: 80}, c.epoch(c.sdk, keys...), "the new owners have kept the chunks")

		c.stopNode(1) // a previous owner
		for i := range 20 {
			keys[i] = c.write(fmt.Sprint("new/", i), 100+i)
		}
		c.sdk = c.snapshot("")
		require.EqualValues(t, 20, c.epoch(c.sdk, keys[:20]...).Origin, "no node has these")

		_, err := c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "later", Origin: "s3://files/later"})
		require.NoError(t, err)
		time.Sleep(time.Second)
		joiner := c.nodes[5]
		require.False(t, joiner.cache.Chunks.HasPreviousOwners(joiner.cluster.Namespaces.ByName("later")))
	})
}

func TestReadThroughWithTLSAndTokens(t *testing.T) {
	t.Parallel()
	ca := testutil.NewCA(t, "nodes")
	rootFile := secretFile(t, tokenOf(meta.RootTokenID, "root"))
	c := &cacheFixture{ctx: t.Context(), dir: t.TempDir(), sizes: map[string]int{}}
	local := &shm.Provider{SocketDir: t.TempDir()}
	c.testCluster = startCluster(t, 2, 1, func(cfg *Config) {
		cfg.TLS = tlsFiles(t, ca, t.TempDir(), "127.0.0.1")
		cfg.TLS.ClientCAFile = cfg.TLS.PeerCAFile
		cfg.Auth = AuthConfig{Mode: AuthTokens, RootTokenFile: rootFile}
		cfg.Stores = []origin.Store{filesStore(c.dir)}
		secure, err := LoadTLS(cfg.TLS, slog.New(slog.DiscardHandler))
		require.NoError(t, err)
		cfg.Providers = []rdma.Provider{&tcp.Provider{ServerTLS: secure.ServerConfig()}}
		if founderID(cfg) == 1 {
			cfg.HostID = shm.HostID()
			cfg.Providers = append(cfg.Providers, local)
		}
	})
	c.cfg = core.Config{Config: kvd.Config{
		Endpoints: []string{c.nodes[0].Address()},
		TLS:       ca.Client(ca, time.Now().Add(time.Hour), "client.example"),
		TokenFile: rootFile,
	}}
	var err error
	c.admin, err = admin.Dial(c.cfg.Config)
	require.NoError(t, err)
	defer c.admin.Close()
	_, err = c.admin.CreateNamespace(c.ctx, admin.NamespaceSpec{Name: "data", Origin: "s3://files", RequireTLS: true})
	require.NoError(t, err)
	c.sdk = c.dial("data")

	const size = 2 * layout.ChunkSize
	key := "model"
	for c.owned(key, size, 2) == 0 {
		key += "x"
	}
	c.write(key, size)
	c.warm(kvd.WarmOptions{})
	require.Equal(t, kvd.ChunkStats{Peer: 2}, c.load(c.sdk, c.pinned("")[0]))
	require.Equal(t, 2, peerChunks(t, c.nodes[0], "tcp"))

	// An owner that is overloaded refuses other nodes, as it would refuse their clients.
	c.nodes[1].access.Limiter.SetLimits(admission.Cost{Streams: admission.DefaultLimits.Streams})
	conn, err := c.nodes[0].cluster.Peers.ConnTo(2)
	require.NoError(t, err)
	stream, err := kvdv1.NewCacheClient(conn).Fetch(c.ctx)
	require.NoError(t, err)
	req := &kvdv1.FetchRequest{NamespaceId: c.namespaceID(), Mode: kvdv1.FetchRequest_MODE_READ}
	require.NoError(t, stream.Send(req))
	_, err = stream.Recv()
	require.Equal(t, kvdv1.ErrorDetail_REASON_EXHAUSTED, rpcerr.ReasonOf(err))
}
