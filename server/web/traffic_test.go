package web_test

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	smallSize    = 1000
	mediumSize   = 100 << 10 // fits in a record, but is large enough for a node to stage it
	largeSize    = 2*layout.ChunkSize + 1
	workloadSize = smallSize + mediumSize + largeSize

	rateWindow = 10 * time.Second // of the page
)

var workloadSizes = []int{smallSize, mediumSize, largeSize}

func keyOf(size int) []byte { return fmt.Append(nil, size) }

// TestFiguresMatchWorkload compares the page, the metrics, the usage that kvctl shows and the
// clients' statistics with known workloads. Simulated cards stand in for the transports.
func TestFiguresMatchWorkload(t *testing.T) {
	memoryFlows := map[string]string{"grpc": "rpc", "tcp": "tcp", "shm": "oneSided", "verbs": "oneSided"}
	for transport, memoryFlow := range memoryFlows {
		t.Run(transport, func(t *testing.T) {
			if transport != "tcp" {
				testutil.Slow(t)
			}
			servertest.Virtual(t, func(t *testing.T) { testFigures(t, transport, memoryFlow) })
		})
	}
}

func testFigures(t *testing.T, transport, memoryFlow string) {
	f := startTraffic(t, transport)
	dataset := f.Dial("data")
	require.NoError(t, f.Client.Close())
	for _, size := range workloadSizes {
		f.WriteFile(string(keyOf(size)), size)
	}
	writers := []*core.Client{f.Dial("default"), f.Dial("evicting")}
	f.ClientConfig.Writable = true
	saver := f.Dial(f.url)
	writers = append(writers, saver)
	readers := append([]*core.Client{dataset}, writers...)

	for _, write := range []func(*core.Client){f.putEach, f.putBatch} {
		for name, got := range f.measure(writers, write) {
			assert.Equal(t, map[string]int{"written": workloadSize}, got, name)
		}
		require.NoError(t, saver.Flush(f.Ctx, nil, nil))
	}
	assert.Equal(t, 2*len(writers)*workloadSize, f.metric("kvd_put_bytes_total"))
	assert.Equal(t, 2*workloadSize, f.metric("kvd_writeback_uploaded_bytes_total"))
	assert.Equal(t, 2*2*largeSize, f.metric("kvd_piece_received_bytes_total"), "a piece has two holders")

	first := f.measure(readers, f.getEach)
	assert.Equal(t, map[string]int{"origin": workloadSize, "fetched": workloadSize}, first["data"])
	for _, name := range []string{"default", "evicting"} {
		assert.Equal(t, map[string]int{memoryFlow: workloadSize}, first[name], name)
	}
	saved := first[saver.Namespace()]
	assert.Equal(t, largeSize, saved["disk"]+saved["peer"], "%v", saved)
	f.getEach(saver) // A piece's chunks enter memory on their second read.
	time.Sleep(rateWindow)

	for name, got := range f.measure(readers, f.getBatch) {
		assert.Equal(t, map[string]int{memoryFlow: workloadSize}, got, name)
	}
	for name, got := range f.measure(readers, f.readMetadata) {
		assert.Empty(t, got, name)
	}

	usage, _, err := f.Admin.Usage(f.Ctx)
	require.NoError(t, err)
	namespaces, err := f.Admin.Namespaces(f.Ctx)
	require.NoError(t, err)
	for _, ns := range namespaces {
		u := usage[ns.ID]
		for tier, bytes := range map[string]uint64{
			"memory": u.ReadFromMemory, "disk": u.ReadFromDisk, "peer": u.ReadFromPeer, "origin": u.ReadFromOrigin,
		} {
			assert.EqualValues(t, f.metric("kvd_read_bytes_total", ns.Name, tier), bytes, "%s from %s", ns.Name, tier)
		}
	}
	for _, c := range readers {
		for _, via := range []string{transport, "grpc"} {
			counted := f.metric("kvd_read_bytes_total", c.Namespace(), "", via)
			assert.EqualValues(t, c.Stats().Bytes[via], counted, "%s via %s", c.Namespace(), via)
		}
	}
}

// trafficFixture is a cluster with every kind of namespace, and its status page.
type trafficFixture struct {
	*servertest.CacheFixture
	web testWeb
	url string // of a directory that clients may write
}

func startTraffic(t *testing.T, transport string) *trafficFixture {
	timers := struct{ clock.Clock }{clock.System} // with clock.System itself the fabric would spin
	fabric, err := simnic.New(simnic.Config{Clock: timers, Delay: simnic.Range{Max: time.Millisecond}})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	cards := func(host string) []rdma.Provider {
		if transport == kvd.TransportGRPC {
			return nil
		}
		return []rdma.Provider{servertest.RenameProvider(fabric.Host(host), transport)}
	}
	store := dirstore.New(t.TempDir())
	c := servertest.StartCache(t, 3, func(cfg *server.Config) {
		cfg.Stores = append(cfg.Stores, store)
		cfg.Providers = cards(cfg.ListenAddr)
		cfg.ArenaBytes = 256 << 20
		if transport == "shm" {
			cfg.HostID = shm.HostID()
		}
	})
	c.ClientConfig.Transport = transport
	c.ClientConfig.Providers = cards("client")
	_, err = c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: "evicting", Evict: true, StorageQuota: 64 << 20})
	require.NoError(t, err)
	c.RotateLeaders(servertest.CacheShards, 0) // A later change of leader would cause reads from disk.
	for _, n := range c.Nodes {
		n.RecordActivity()
	}
	f := &trafficFixture{CacheFixture: c, web: startWeb(t, false), url: store.URL}
	f.web.SetNode(c.Nodes[0])
	return f
}

func (f *trafficFixture) metric(name string, labels ...string) (sum int) {
	for _, n := range f.Nodes {
		sum += int(servertest.Metric(f.T, n, name, labels...))
	}
	return sum
}

type statusPage struct {
	Clients []struct {
		Name                        string
		ReadRate, WriteRate, Misses float64
	}
	Namespaces []struct {
		Name    string
		Clients int
		Rates   map[string]float64
	}
}

func (f *trafficFixture) page() (p statusPage) {
	require.NoError(f.T, json.Unmarshal(f.web.get("/api/status", http.StatusOK), &p))
	return p
}

// measure runs a workload on each client. It returns the bytes that the page's rates then amount
// to, by the client's namespace and by flow. The page's tiles are sums and shares of those.
func (f *trafficFixture) measure(clients []*core.Client, workload func(*core.Client)) map[string]map[string]int {
	bytes := map[string]map[string]int{}
	for _, c := range clients {
		workload(c)
		bytes[c.Namespace()] = map[string]int{}
	}
	time.Sleep(rateWindow / 2) // until the clients have reported, and the nodes have taken a sample
	for _, ns := range f.page().Namespaces {
		if bytes[ns.Name] == nil {
			continue
		}
		assert.Equal(f.T, 1, ns.Clients, ns.Name)
		for flow, rate := range ns.Rates {
			if rate > 0 {
				bytes[ns.Name][flow] = int(math.Round(rate * rateWindow.Seconds()))
			}
		}
	}
	time.Sleep(rateWindow)
	return bytes
}

func (f *trafficFixture) putEach(c *core.Client) {
	for _, size := range workloadSizes {
		_, err := c.Put(f.Ctx, keyOf(size), make([]byte, size))
		require.NoError(f.T, err)
	}
}

func (f *trafficFixture) putBatch(c *core.Client) {
	var entries []kvd.Entry
	for _, size := range workloadSizes {
		entries = append(entries, kvd.Entry{Key: keyOf(size), Value: servertest.RandomValue(size)})
	}
	for _, result := range c.PutMany(f.Ctx, entries) {
		require.NoError(f.T, result.Err)
	}
}

func (f *trafficFixture) getEach(c *core.Client) {
	for _, size := range workloadSizes {
		_, err := c.Get(f.Ctx, keyOf(size))
		require.NoError(f.T, err)
	}
}

func (f *trafficFixture) getBatch(c *core.Client) {
	for _, result := range c.GetMany(f.Ctx, core.Items(keyOf(smallSize), keyOf(mediumSize), keyOf(largeSize)), nil) {
		require.NoError(f.T, result.Err)
	}
}

func (f *trafficFixture) readMetadata(c *core.Client) {
	for item, err := range c.List(f.Ctx, nil, core.KeysOnly()) {
		require.NoError(f.T, err)
		_, err = c.Stat(f.Ctx, item.Key)
		require.NoError(f.T, err)
	}
}

func TestPageShowsWritesAndMissesOfEachJob(t *testing.T) {
	t.Setenv("KVD_JOB", "encoder")
	servertest.Virtual(t, func(t *testing.T) {
		const stepsPerSecond = 5
		f := startTraffic(t, "grpc")
		f.ClientConfig.ClientName = ""
		c := f.Dial("evicting")
		require.NoError(t, f.Client.Close())
		key, value := keyOf(smallSize), make([]byte, smallSize)
		for range stepsPerSecond * rateWindow / time.Second {
			_, err := c.Get(f.Ctx, []byte("absent"))
			require.ErrorIs(t, err, kvd.ErrNotFound)
			_, err = c.Put(f.Ctx, key, value)
			require.NoError(t, err)
			require.NoError(t, c.PutMany(f.Ctx, []kvd.Entry{{Key: key, Value: value}})[0].Err)
			w, err := c.Create(f.Ctx, key)
			require.NoError(t, err)
			_, _ = w.Write(value) // Close returns any error
			require.NoError(t, w.Close())
			time.Sleep(time.Second / stepsPerSecond)
		}
		clients := f.page().Clients
		require.Len(t, clients, 1)
		require.Regexp(t, "^encoder@", clients[0].Name)
		require.InEpsilon(t, 3*stepsPerSecond*smallSize, clients[0].WriteRate, 0.2)
		require.InEpsilon(t, stepsPerSecond, clients[0].Misses, 0.2)
	})
}

func TestPageShowsRateOfEachClient(t *testing.T) {
	for _, transport := range []string{"grpc", "verbs"} {
		t.Run(transport, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				const getsPerSecond = 10
				f := startTraffic(t, transport)
				c := f.Dial("default")
				require.NoError(t, f.Client.Close())
				f.putEach(c)
				for range getsPerSecond * rateWindow / time.Second {
					_, err := c.Get(f.Ctx, keyOf(smallSize))
					require.NoError(t, err)
					time.Sleep(time.Second / getsPerSecond)
				}
				clients := f.page().Clients
				require.Len(t, clients, 1)
				require.InEpsilon(t, getsPerSecond*smallSize, clients[0].ReadRate, 0.1)
			})
		})
	}
}
