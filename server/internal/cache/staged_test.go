package cache_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	// twoSlotArena has room for two slots of about slotSample bytes.
	twoSlotArena = 16 << 20
	slotSample   = 900 << 10
	// slotExpiry is longer than a node keeps a slot for a client.
	slotExpiry = 1100 * time.Millisecond
	// reportDelay is longer than a client takes to report its one-sided reads.
	reportDelay = 5 * time.Second
)

// stagedFixture is one node with a simulated NIC that delays and tears READs.
type stagedFixture struct {
	*servertest.CacheFixture
	fabric *simnic.Fabric
}

func withStaging(t *testing.T, f func(*testing.T, *stagedFixture), change ...func(*server.Config)) {
	servertest.Virtual(t, func(t *testing.T) {
		short := simnic.Range{Max: time.Millisecond}
		// With clock.System itself the fabric would spin, which stops virtual time.
		timers := struct{ clock.Clock }{clock.System}
		fabric, err := simnic.New(simnic.Config{Clock: timers, Delay: short, TearOneIn: 1, Pause: short})
		require.NoError(t, err)
		t.Cleanup(fabric.Close)
		c := servertest.StartCache(t, 1, func(cfg *server.Config) {
			cfg.Providers = []rdma.Provider{fabric.Host("node")}
			cfg.ArenaBytes = twoSlotArena
			for _, apply := range change {
				apply(cfg)
			}
		})
		c.ClientConfig.Transport = "simnic"
		c.ClientConfig.Providers = []rdma.Provider{fabric.Host("client")}
		c.Client = c.Dial("data")
		f(t, &stagedFixture{c, fabric})
	})
}

// warmOverflow warms twice as many samples as fit in memory, and returns their keys. The fixture's
// client then reads their revision.
func warmOverflow(c *servertest.CacheFixture) (keys [][]byte) {
	for i := range 2 * twoSlotArena / slotSample {
		keys = append(keys, c.WriteFile(fmt.Sprintf("s/%02d", i), slotSample+i))
	}
	c.Client = c.Snapshot("")
	c.Warm(kvd.WarmOptions{})
	return keys
}

// findOnDisk reads the keys of warmOverflow, and returns those that the disk tier has served.
func findOnDisk(c *servertest.CacheFixture, keys [][]byte) (onDisk [][]byte) {
	for _, key := range keys {
		if c.Epoch(c.Client, key).Disk == 1 {
			onDisk = append(onDisk, key)
		}
	}
	require.GreaterOrEqual(c.T, len(onDisk), len(keys)/2)
	return onDisk
}

// overflow warms twice as many samples as fit in memory, and returns some that are only on disk and
// stay there when they are read once more.
//
// During the first epochs, a read from disk may still replace a sample in memory, depending on the
// hashes of the keys. That ends once the node has learned how long an epoch is, and the client has
// reported its one-sided reads of the samples in memory.
func (c *stagedFixture) overflow() [][]byte {
	keys := warmOverflow(c.CacheFixture)
	var previous [][]byte
	for {
		onDisk := findOnDisk(c.CacheFixture, keys)
		time.Sleep(reportDelay)
		if slices.EqualFunc(onDisk, previous, bytes.Equal) {
			return onDisk
		}
		previous = onDisk
	}
}

// statsOf returns the counters of the reads that f makes with the fixture's client.
func statsOf(c *servertest.CacheFixture, f func()) kvd.Stats {
	before := c.Client.Stats()
	f()
	return c.Client.Stats().Sub(before)
}

// readsFrom returns the number of chunks that a node reports having served from a tier.
func readsFrom(t *testing.T, n *servertest.Node, tier string) (sum float64) {
	families, err := n.Metrics.Gather()
	require.NoError(t, err)
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "kvd_cache_reads_total" && m.GetLabel()[1].GetValue() == tier {
				sum += m.GetCounter().GetValue()
			}
		}
	}
	return sum
}

// newTwoSlotFixture returns one node with little memory, which its client reads over a real transport.
func newTwoSlotFixture(t *testing.T, transport string) *servertest.CacheFixture {
	providers := []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
	c := servertest.StartCache(t, 1, func(cfg *server.Config) {
		cfg.Providers = providers
		cfg.ArenaBytes = twoSlotArena
	})
	c.ClientConfig.Transport = transport
	c.ClientConfig.Providers = providers
	c.Client = c.Dial("data")
	return c
}

// Real transports need real time, in which a stalled client finds its slot expired and asks again.
// So only TestStagedTiers can say how each single read is served.
func TestStagedReads(t *testing.T) {
	for _, transport := range []string{"shm", "tcp"} {
		t.Run(transport, func(t *testing.T) {
			t.Parallel()
			c := newTwoSlotFixture(t, transport)
			cold := statsOf(c, func() {
				for i := range 8 {
					c.Epoch(c.Client, c.WriteFile(fmt.Sprint("unlisted/", i), 100<<10))
				}
			})
			require.NotZero(t, cold.Chunks.Origin)
			require.Less(t, cold.ChunkRPCBytes, cold.ChunkBytes/2)

			keys := warmOverflow(c)
			warm := statsOf(c, func() { findOnDisk(c, keys) })
			require.Less(t, warm.ChunkRPCBytes, warm.ChunkBytes/4)
		})
	}
}

func TestStagedTiers(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		key := c.WriteFile("cold", slotSample)
		c.Client = c.Snapshot("")
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.Epoch(c.Client, key))
		require.Equal(t, kvd.ChunkStats{Resident: 1}, c.Epoch(c.Client, key))
		evictAll(c.CacheFixture)
		onDisk := c.overflow()
		node := c.Nodes[0]
		require.EqualValues(t, 1, readsFrom(t, node, "origin"))
		require.EqualValues(t, c.Client.Stats().Chunks.Disk, readsFrom(t, node, "disk"))
		require.Zero(t, servertest.Metric(t, node, "kvd_read_bytes_total", "data", "", "grpc"))

		const block = layout.BlockSize
		ranges := [][2]int{
			{0, block / 2}, {1, 3 * block}, {block, 2 * block}, {block - 1, block}, {slotSample - block, block},
			{128, slotSample - 128}, // all blocks, but not all bytes
		}
		for i, r := range ranges {
			want := servertest.RandomValue(c.Sizes[string(onDisk[i])])[r[0]:][:r[1]]
			reader, err := c.Client.Open(c.Ctx, onDisk[i])
			require.NoError(t, err)
			got := make([]byte, len(want))
			s := statsOf(c.CacheFixture, func() { _, err = reader.ReadAt(got, int64(r[0])) })
			require.NoError(t, err)
			require.True(t, bytes.Equal(want, got), r)
			require.Zero(t, s.ChunkRPCBytes, r)
			require.Less(t, s.ChunkBytes, uint64(len(want)+2*block), r)
			require.NoError(t, reader.Close())
		}
	})
}

func TestStagedReplicatedChunks(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		c.Client = c.Dial("default")
		const values = 2 * twoSlotArena / layout.ChunkSize / 2
		value := func(i int) []byte { return servertest.RandomValue(2*layout.ChunkSize - i) }
		for i := range values {
			_, err := c.Client.Put(c.Ctx, []byte{byte(i)}, value(i))
			require.NoError(t, err)
		}
		var onDisk []int
		s := statsOf(c.CacheFixture, func() {
			for i := range values {
				before := c.Client.Stats().Chunks.Disk
				got, err := c.Client.Get(c.Ctx, []byte{byte(i)})
				require.NoError(t, err)
				require.True(t, bytes.Equal(value(i), got.Data))
				if c.Client.Stats().Chunks.Disk == before+2 {
					onDisk = append(onDisk, i)
				}
			}
		})
		require.GreaterOrEqual(t, s.Chunks.Disk, uint64(values))
		require.Zero(t, s.ChunkRPCBytes)

		damageFiles(t, c.Configs[0].DataDir, ".vlog")
		s = statsOf(c.CacheFixture, func() {
			_, err := c.Client.Get(c.Ctx, []byte{byte(onDisk[len(onDisk)-1])})
			require.Error(t, err)
		})
		require.NotZero(t, s.StagingFailures, "the node does not hash what it stages")
		testutil.Eventually(t, "the node learns of the damage", func() bool { return c.Nodes[0].Life.Damage() != nil })
	})
}

func TestStagedReadsExceedSlots(t *testing.T) {
	testutil.Slow(t)
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		s := statsOf(c.CacheFixture, func() { c.Epoch(c.Client, onDisk...) })
		require.NotZero(t, s.ChunkRPCBytes, "what finds no slot goes inline")
		require.Less(t, s.ChunkRPCBytes, uint64(len(onDisk)*slotSample))
		require.Zero(t, s.StagingFailures, "no slot is taken from a prompt client")
	})
}

// readLate starts to read a key, and runs meanwhile after the node has answered but before the READ.
func (c *stagedFixture) readLate(key []byte, meanwhile func()) (kvd.Stats, error) {
	items := c.List(string(key)) // a listed item needs no lookup
	before := c.Client.Stats()
	release := c.fabric.Suspend("node")
	defer release()
	var result kvd.Result
	var wg sync.WaitGroup
	wg.Go(func() { result = c.Client.GetMany(c.Ctx, items, nil)[0] })
	time.Sleep(50 * time.Millisecond)
	meanwhile()
	release()
	wg.Wait()
	if result.Err == nil {
		require.True(c.T, bytes.Equal(servertest.RandomValue(c.Sizes[string(key)]), result.Value.Data))
	}
	return c.Client.Stats().Sub(before), result.Err
}

// stageChunk sends a Fetch request like that of a client with one-sided READs, and never releases its slots.
func stageChunk(c *servertest.CacheFixture, namespace string, item kvd.Item) *kvdv1.FetchResponse_Result {
	stream := beginStaging(c, namespace, item)
	for {
		resp, err := stream.Recv()
		require.NoError(c.T, err)
		if len(resp.GetResults()) > 0 {
			return resp.GetResults()[0]
		}
	}
}

// beginStaging sends the request of stage.
func beginStaging(c *servertest.CacheFixture, namespace string, item kvd.Item) kvdv1.Cache_FetchClient {
	m, err := layout.DecodeManifest(item.Handle)
	require.NoError(c.T, err)
	stream, err := kvdv1.NewCacheClient(c.Conns[0]).Fetch(c.Ctx)
	require.NoError(c.T, err)
	require.NoError(c.T, stream.Send(&kvdv1.FetchRequest{
		NamespaceId: c.Nodes[0].Cluster.Namespaces.ByName(namespace).GetId(),
		Mode:        kvdv1.FetchRequest_MODE_READ,
		OneSided:    true,
		Chunks:      []*kvdv1.FetchRequest_Chunk{{Key: item.Key, Version: []byte(m.OriginVersion), Size: m.Size}},
	}))
	return stream
}

// slowMemory is a transport whose next registration of memory takes the nanoseconds in delay. It is both
// the provider and its target.
type slowMemory struct {
	rdma.Provider
	rdma.Target
	delay *atomic.Int64
}

func (s slowMemory) NewTarget(cfg rdma.TargetConfig) (_ rdma.Target, err error) {
	s.Target, err = s.Provider.NewTarget(cfg)
	return s, err
}

func (s slowMemory) NewDomain(name string) (rdma.Domain, error) {
	d, err := s.Target.NewDomain(name)
	return slowDomain{d, s.delay}, err
}

type slowDomain struct {
	rdma.Domain
	delay *atomic.Int64
}

func (d slowDomain) Register(id rdma.RegionID, m *rdma.Memory) ([]byte, error) {
	time.Sleep(time.Duration(d.delay.Swap(0)))
	return d.Domain.Register(id, m)
}

// A node that is silent for long gets its requests repeated elsewhere.
func TestHeartbeatsWhileMemoryGrows(t *testing.T) {
	const growth = 900 * time.Millisecond
	var delay atomic.Int64
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		c.WriteFile("shard.tar", 1000)
		item := c.Pinned("")[0]
		c.Driver.OnRead.Store(new(func(origin.Range) { time.Sleep(2 * growth) }))
		delay.Store(int64(growth))
		stream := beginStaging(c.CacheFixture, "data", item)
		for done := false; !done; {
			began := time.Now()
			resp, err := stream.Recv()
			require.NoError(t, err)
			assert.Less(t, time.Since(began), growth/2)
			done = resp.GetDone()
		}
		require.Zero(t, delay.Load(), "the node has registered memory")
	}, func(cfg *server.Config) { cfg.Providers[0] = slowMemory{Provider: cfg.Providers[0], delay: &delay} })
}

// skipLookups reads enough disk hits that the client's next READ is that of a slot.
func (c *stagedFixture) skipLookups(onDisk [][]byte) {
	for _, key := range onDisk[:10] {
		c.Epoch(c.Client, key)
	}
}

// A mutedConn sends nothing while muted is set.
type mutedConn struct {
	net.Conn
	muted *atomic.Bool
}

func (c mutedConn) Write(p []byte) (int, error) {
	for c.muted.Load() {
		time.Sleep(10 * time.Millisecond)
	}
	return c.Conn.Write(p)
}

func TestStagedSlotIsKeptWhileItIsRead(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		others := []kvd.Item{c.List(string(onDisk[11]))[0], c.List(string(onDisk[12]))[0]}
		c.skipLookups(onDisk)
		s, err := c.readLate(onDisk[10], func() {
			time.Sleep(slotExpiry)
			require.Equal(t, kvdv1.FetchResponse_DELIVERY_SLOT, stageChunk(c.CacheFixture, "data", others[0]).GetDelivery())
			require.Equal(t, kvdv1.FetchResponse_DELIVERY_INLINE, stageChunk(c.CacheFixture, "data", others[1]).GetDelivery())
		})
		require.NoError(t, err)
		require.Zero(t, s.StagingFailures)
	})
}

func TestStagedSlotIsOverwritten(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		var muted atomic.Bool
		c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			return mutedConn{conn, &muted}, err
		}
		c.Client = c.Dial("data")
		onDisk := c.overflow()
		others := []kvd.Item{c.List(string(onDisk[11]))[0], c.List(string(onDisk[12]))[0]}
		c.skipLookups(onDisk)
		s, err := c.readLate(onDisk[10], func() {
			muted.Store(true) // so that the client cannot renew its slot
			defer muted.Store(false)
			time.Sleep(slotExpiry)
			for _, item := range others {
				require.Equal(t, kvdv1.FetchResponse_DELIVERY_SLOT, stageChunk(c.CacheFixture, "data", item).GetDelivery())
			}
		})
		require.NoError(t, err)
		require.EqualValues(t, 1, s.StagingFailures)
		require.Equal(t, kvd.ChunkStats{Disk: 1}, s.Chunks)
	})
}

func TestStagedChunkIsEvicted(t *testing.T) {
	testutil.Slow(t)
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		c.skipLookups(onDisk)
		s, err := c.readLate(onDisk[10], func() { evictAll(c.CacheFixture) })
		require.NoError(t, err)
		require.Zero(t, s.StagingFailures, "the slot outlives the chunk")
		require.Equal(t, kvd.ChunkStats{Disk: 1}, s.Chunks)
	})
}

func TestStagedNamespaceIsDropped(t *testing.T) {
	testutil.Slow(t)
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		memory := c.Nodes[0].Store.Arena.Namespace(c.Nodes[0].Cluster.Namespaces.ByName("data").GetId())
		c.skipLookups(onDisk)
		_, err := c.readLate(onDisk[10], func() { require.NoError(t, c.Admin.DropNamespace(c.Ctx, "data")) })
		if err != nil {
			require.ErrorIs(t, err, kvd.ErrUnknownNamespace)
		}
		time.Sleep(3 * c.Nodes[0].Config.MemoryReuseDelay)
		require.Empty(t, memory.Regions())
	})
}

// damageFiles changes some bytes of every sample in the files that have the given extension.
func damageFiles(t *testing.T, dir, extension string) {
	require.NoError(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != extension {
			return err
		}
		data, err := os.ReadFile(path)
		if err != nil || len(data) < slotSample {
			return err
		}
		for i := slotSample / 7; i < len(data); i += slotSample / 3 {
			data[i]++
		}
		return os.WriteFile(path, data, 0o600)
	}))
}

func TestStagedSegmentIsCorrupt(t *testing.T) {
	testutil.Slow(t)
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		damageFiles(t, c.Configs[0].DataDir, ".data")
		s := statsOf(c.CacheFixture, func() { c.Epoch(c.Client, onDisk[0]) })
		require.EqualValues(t, 1, s.StagingFailures, "the node does not hash what it stages")
		require.Equal(t, kvd.ChunkStats{Origin: 1}, s.Chunks)
		require.EqualValues(t, 1, c.Nodes[0].Cache.Disk.Stats().Corruptions)
		require.Zero(t, statsOf(c.CacheFixture, func() { c.Epoch(c.Client, onDisk[0]) }).StagingFailures,
			"the damaged entry is gone")

		// With free memory the node admits what it reads, which must not give damage a valid checksum.
		c.StopNode(0)
		c.MustStart(0)
		c.Client = c.At(c.Client.Revision())
		require.Equal(t, kvd.ChunkStats{Origin: 1}, c.Epoch(c.Client, onDisk[1]))
		require.Equal(t, kvd.ChunkStats{Resident: 1}, c.Epoch(c.Client, onDisk[1]))
	})
}

func TestStagedMissWaitsForOrigin(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		listed := c.WriteFile("s/new", slotSample-1)
		c.Client = c.Snapshot("")
		paused, resume := pauseOrigin(c.CacheFixture)
		waiter := c.At(c.Client.Revision())
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() { c.Epoch(waiter, listed) })
		}
		<-paused
		time.Sleep(10*slotExpiry + time.Millisecond)
		require.Zero(t, c.Nodes[0].Access.Limiter.InUse().Bytes)
		require.Zero(t, c.Nodes[0].Access.Limiter.InUse().Requests)
		for _, key := range onDisk {
			require.Zero(t, statsOf(c.CacheFixture, func() { c.Epoch(c.Client, key) }).ChunkRPCBytes,
				"the waiting readers share one slot")
		}
		resume()
		wg.Wait()
		require.Zero(t, waiter.Stats().StagingFailures+waiter.Stats().ChunkRPCBytes, "a slot does not expire during I/O")
	})
}

func TestHungOriginHoldsNoSlots(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		onDisk := c.overflow()
		var missing [][]byte
		for i := range 4 {
			missing = append(missing, c.WriteFile(fmt.Sprint("s/new", i), slotSample-1-i))
		}
		c.Client = c.Snapshot("")
		resume := make(chan struct{})
		c.Driver.OnRead.Store(new(func(origin.Range) { <-resume }))
		waiter := c.At(c.Client.Revision())
		var wg sync.WaitGroup
		wg.Go(func() { c.Epoch(waiter, missing...) })
		time.Sleep(slotExpiry)
		s := statsOf(c.CacheFixture, func() { c.Epoch(c.Client, onDisk[0]) })
		close(resume)
		wg.Wait()
		require.Zero(t, s.ChunkRPCBytes)
	})
}

func TestTwoSidedNamespaceIsNotStaged(t *testing.T) {
	withStaging(t, func(t *testing.T, c *stagedFixture) {
		spec := admin.NamespaceSpec{Name: "private", Origin: "s3://aliases/private", TwoSidedOnly: true}
		_, err := c.Admin.CreateNamespace(c.Ctx, spec)
		require.NoError(t, err)
		c.WriteFile("key", slotSample)
		item := c.Pinned("")[0]
		require.Equal(t, kvdv1.FetchResponse_DELIVERY_SLOT, stageChunk(c.CacheFixture, "data", item).GetDelivery())
		require.Equal(t, kvdv1.FetchResponse_DELIVERY_INLINE, stageChunk(c.CacheFixture, "private", item).GetDelivery())
	})
}

func TestFetchAuthorizesEachRequest(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		g := servertest.StartAuth(t, 1, 1, func(cfg *server.Config) { cfg.Auth.AllowPlaintext = true })
		granted := g.CreateNamespace("a")
		other := g.CreateNamespace("b")
		stream, err := kvdv1.NewCacheClient(g.Conns[0]).Fetch(servertest.WithToken(t.Context(), g.CreateToken(0, "a:read")))
		require.NoError(t, err)
		fetch := func(namespace uint32) error {
			require.NoError(t,
				stream.Send(&kvdv1.FetchRequest{NamespaceId: namespace, Mode: kvdv1.FetchRequest_MODE_READ_REPLICATED}))
			_, err := stream.Recv()
			return err
		}
		require.NoError(t, fetch(granted))
		require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(fetch(other)))
	})
}

func TestColdReadsKeepOriginBusy(t *testing.T) {
	testutil.Slow(t)
	const runs, latency = 12, time.Second
	const size = runs * layout.RunChunks * layout.ChunkSize
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteFile("get", size)
		c.WriteFile("stream", size)
		c.Client = c.Snapshot("")
		c.OnOrigin(func(string) error { time.Sleep(latency); return nil })

		start, before := time.Now(), c.Driver.Requests.Load()
		c.Epoch(c.Client, []byte("get"))
		require.EqualValues(t, runs, c.Driver.Requests.Load()-before, "neighbors share a request")
		require.Less(t, time.Since(start), 2*latency, "all requests wait at once")

		start = time.Now()
		r, err := c.Client.Open(c.Ctx, []byte("stream"))
		require.NoError(t, err)
		n, err := io.Copy(io.Discard, r)
		require.NoError(t, err)
		require.EqualValues(t, size, n)
		require.NoError(t, r.Close())
		require.Less(t, time.Since(start), 4*latency)
		require.EqualValues(t, 2*size, c.Driver.BytesRead.Load())
	})
}

func TestReadsSurviveOneNodeWithoutOrigin(t *testing.T) {
	for _, fault := range []error{origin.ErrUnavailable, origin.ErrDenied} {
		dir := t.TempDir()
		var drivers []*servertest.FaultyDriver
		servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
			c.Dir = dir
			keys, _ := c.WriteSamples(40)
			_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "own", Origin: "s3://own"})
			require.NoError(t, err)
			c.Client = c.Dial("own")
			fail := func(string) error { return fault }
			drivers[2].Hook.Store(&fail)
			c.Epoch(c.Client, keys[:20]...) // not listed
			drivers[2].Hook.Store(nil)
			restoreOrigin(c)
			c.Client = c.Snapshot("")
			drivers[2].Hook.Store(&fail)
			require.EqualValues(t, 20, c.Epoch(c.Client, keys[20:]...).Origin, "listed")
			require.NotZero(t, servertest.Metric(t, c.Nodes[2], "kvd_origin_errors_total", "own"))
		}, func(cfg *server.Config) {
			files, err := dirstore.New(dir).Open("")
			require.NoError(t, err)
			d := &servertest.FaultyDriver{Driver: files}
			drivers = append(drivers, d)
			cfg.Stores = append(cfg.Stores,
				origin.Store{URL: "s3://own/", Open: func(string) (origin.Driver, error) { return d, nil }})
		})
	}
}

func TestColdReadsFillMemoryAfterwards(t *testing.T) {
	const chunks = 24
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		key := c.WriteFile("model", chunks*layout.ChunkSize)
		c.Client = c.Snapshot("")
		require.Equal(t, kvd.ChunkStats{Origin: chunks}, c.Epoch(c.Client, key))
		time.Sleep(time.Second)
		require.Equal(t, kvd.ChunkStats{Memory: chunks}, c.Epoch(c.Client, key))
	}, func(cfg *server.Config) { cfg.ArenaBytes = 128 << 20 })
}

// Readers that start together must not all wait for the owner of the first chunk.
func TestReadersOfOneFileUseAllNodes(t *testing.T) {
	testutil.Slow(t)
	const readers, size = 4, 16 * layout.RunChunks * layout.ChunkSize
	reads := map[string]func(*core.Client, context.Context, []byte) (int64, error){
		"get": func(sdk *core.Client, ctx context.Context, key []byte) (int64, error) {
			v, err := sdk.Get(ctx, key)
			return int64(len(v.Data)), err
		},
		"stream": func(sdk *core.Client, ctx context.Context, key []byte) (int64, error) {
			r, err := sdk.Open(ctx, key)
			if err != nil {
				return 0, err
			}
			defer r.Close()
			return r.WriteTo(io.Discard)
		},
	}
	for name, read := range reads {
		t.Run(name, func(t *testing.T) {
			servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
				key := c.WriteFile("model", size)
				c.Client = c.Snapshot("")
				var first atomic.Bool
				release := make(chan struct{})
				c.Driver.OnRead.Store(new(func(r origin.Range) {
					if r.Offset == 0 {
						first.Store(true)
						<-release
					}
				}))
				var wg sync.WaitGroup
				for range readers {
					sdk := c.At(c.Client.Revision())
					wg.Go(func() {
						n, err := read(sdk, c.Ctx, key)
						assert.NoError(t, err)
						assert.EqualValues(t, size, n)
					})
				}
				time.Sleep(time.Second)
				busy := 0
				served := 0.0
				for _, n := range c.Nodes {
					chunks := servertest.Metric(t, n, "kvd_cache_reads_total", "data")
					served += chunks
					if chunks > 0 {
						busy++
					}
				}
				close(release)
				wg.Wait()
				require.True(t, first.Load())
				require.GreaterOrEqual(t, served, float64(readers*6*layout.RunChunks), "chunks served before the first one")
				require.Greater(t, busy, 1)
				require.EqualValues(t, size, c.Driver.BytesRead.Load(), "the readers share the origin's requests")
			})
		})
	}
}

func TestReadsAvoidSlowNode(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteSamples(60)
		c.Warm(kvd.WarmOptions{})
		items := c.Pinned("")
		slow := c.Nodes[2]
		stalled := c.DialStalling(slow)
		served := func() float64 { return servertest.Metric(t, slow, "kvd_cache_reads_total", "data") }
		epoch := func() time.Duration {
			start := time.Now()
			for _, r := range c.Client.GetMany(c.Ctx, items, nil) {
				assert.NoError(t, r.Err)
			}
			return time.Since(start)
		}
		epoch()
		var lost time.Duration
		for range 10 {
			stalled.Store(true)
			lost += epoch()
			time.Sleep(time.Second)
			stalled.Store(false)
			time.Sleep(100 * time.Millisecond)
		}
		require.Less(t, lost, 1500*time.Millisecond, "after the second pause, the node is avoided")

		time.Sleep(6 * time.Second)
		before := served()
		epoch()
		require.Greater(t, served(), before, "a node that has recovered is used again")
	})
}

func TestSlowNodeIsLastResort(t *testing.T) {
	servertest.WithCache(t, 3, func(t *testing.T, c *servertest.CacheFixture) {
		c.WriteSamples(20)
		c.Warm(kvd.WarmOptions{})
		items := c.Pinned("")
		var lag atomic.Int64
		defer lag.Store(0)
		slow := c.Nodes[2].Address()
		partitioned, partition := context.WithCancel(c.Ctx)
		defer partition()
		c.ClientConfig.Dialer = func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := servertest.Dial(ctx, addr)
			if err != nil {
				return nil, err
			}
			if addr == slow {
				return servertest.LaggingConn{Conn: conn, Lag: &lag}, nil
			}
			context.AfterFunc(partitioned, func() { _ = conn.Close() })
			return conn, nil
		}
		c.Client = c.Dial("data")
		epoch := func() {
			for _, r := range c.Client.GetMany(c.Ctx, items, nil) {
				require.NoError(t, r.Err)
			}
		}
		epoch()
		lag.Store(int64(600 * time.Millisecond))
		for range 3 { // until the node has relapsed
			epoch()
			time.Sleep(3 * time.Second)
		}
		partition()
		epoch()
	})
}

func TestGetRangesIsOneSided(t *testing.T) {
	const size, sample, batch = 24 * layout.ChunkSize, 110 << 10, 6
	check := func(t *testing.T, c *servertest.CacheFixture) {
		key, value := c.WriteFile("shard.tar", size), servertest.RandomValue(size)
		c.Client = c.Snapshot("")
		rng := rand.New(rand.NewPCG(1, 2))
		cold := servertest.CheckRanges(t, c.Client, value, servertest.RandomRanges(rng, key, layout.ChunkSize, sample, batch))
		require.EqualValues(t, layout.ChunkSize, c.Driver.BytesRead.Load(), "the misses of one chunk are shared")
		require.Zero(t, cold.ChunkRPCBytes)

		c.Warm(kvd.WarmOptions{})
		s := statsOf(c, func() {
			for range 16 {
				servertest.CheckRanges(t, c.Client, value, servertest.RandomRanges(rng, key, size, sample, batch))
			}
		})
		require.NotZero(t, s.Chunks.Resident)
		require.NotZero(t, s.Chunks.Disk)
		require.Zero(t, s.Chunks.Origin)
		// In so small a memory, a chunk is sometimes evicted before the client has read it at its address.
		const total = 16 * batch * sample
		require.Less(t, s.ChunkRPCBytes, uint64(total/8))
		require.Less(t, float64(s.ChunkBytes-s.ChunkRPCBytes), 1.4*total)
	}
	t.Run("simnic", func(t *testing.T) {
		withStaging(t, func(t *testing.T, c *stagedFixture) { check(t, c.CacheFixture) })
	})
	for _, transport := range []string{"shm", "tcp"} {
		t.Run(transport, func(t *testing.T) {
			t.Parallel()
			check(t, newTwoSlotFixture(t, transport))
		})
	}
}
