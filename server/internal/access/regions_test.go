package access_test

import (
	"bytes"
	"fmt"
	"log/slog"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/rdma/verbs"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const defaultNamespaceID = 1

// A client that meets a region for the first time loads it within the read, without a retry or a
// fallback to gRPC.
func TestReadsLoadRegions(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	providers := []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
	node := servertest.Start(t, 1, 2, func(cfg *server.Config) {
		cfg.Providers = providers
		cfg.HostID = "here"
		cfg.MaxRegionBytes = 2 << 20
	}).Nodes[0]
	dial := func(transport string) *core.Client {
		c, err := core.Dial(t.Context(), core.Config{Config: kvd.Config{
			Endpoints: []string{node.Address()},
			Transport: transport,
			HostID:    "here",
		}, Providers: providers})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, c.Close()) })
		return c
	}
	const values = 56
	value := func(i int) []byte { return bytes.Repeat([]byte{byte(i)}, 600<<10) }
	writer := dial(kvd.TransportGRPC)
	for i := range values {
		_, err := writer.Put(t.Context(), []byte{byte(i)}, value(i))
		require.NoError(t, err)
	}
	require.Greater(t, len(node.Store.Arena.Namespace(defaultNamespaceID).Regions()), 16,
		"a session starts with 16 regions")
	for _, p := range providers {
		for _, level := range []kvd.Consistency{kvd.Linearizable, kvd.Stale} {
			c := dial(p.Name())
			for i := range values {
				got, err := c.Get(t.Context(), []byte{byte(i)}, core.WithConsistency(level))
				require.NoError(t, err)
				require.True(t, bytes.Equal(value(i), got.Data))
			}
			require.Zero(t, c.Stats().Retries["unknown_region"], "%s, %v", p.Name(), level)
			require.Empty(t, c.Stats().Fallbacks, "%s, %v", p.Name(), level)
		}
	}
}

// A client whose connection ends because a region's ID is reused sees no error, and returns to its
// transport.
func TestReadsSurviveReuseOfRegionID(t *testing.T) {
	t.Parallel()
	page, err := rdma.AllocMemory("region", 4096, rdma.MemoryOptions{Shareable: true})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, page.Free()) })
	providers := []rdma.Provider{&shm.Provider{SocketDir: t.TempDir()}, tcp.Provider{}}
	node := servertest.Start(t, 1, 1, func(cfg *server.Config) {
		cfg.Providers = providers
		cfg.HostID = "here"
	}).Nodes[0]
	exporter := node.Access.Exporter
	require.NoError(t, exporter.AddRegion(defaultNamespaceID, rdma.MaxRegionID, page))
	for _, p := range providers {
		c, err := core.Dial(t.Context(), core.Config{Config: kvd.Config{
			Endpoints: []string{node.Address()},
			Transport: p.Name(),
			HostID:    "here",
		}, Providers: providers})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, c.Close()) })
		_, err = c.Put(t.Context(), []byte("key"), []byte(p.Name()))
		require.NoError(t, err)
		before := c.Stats().Peers[0].Connections

		exporter.RemoveRegion(defaultNamespaceID, rdma.MaxRegionID)
		require.NoError(t, exporter.AddRegion(defaultNamespaceID, rdma.MaxRegionID, page))
		testutil.Eventually(t, "a read over a new connection", func() bool {
			peer := c.Stats().Peers[0]
			got, err := c.Get(t.Context(), []byte("key"))
			require.NoError(t, err)
			require.Equal(t, p.Name(), string(got.Data))
			return peer.Connections > before && peer.Transport == p.Name()
		})
	}
}

// BenchmarkConnect measures the CPU time that a client and a node together spend on opening and
// closing a session. A 470 GiB arena has 7,500 regions.
func BenchmarkConnect(b *testing.B) {
	for _, p := range []rdma.Provider{&shm.Provider{SocketDir: b.TempDir()}, tcp.Provider{}, verbs.Provider{}} {
		for _, regions := range []int{15, 7500} {
			b.Run(fmt.Sprintf("%s/regions=%d", p.Name(), regions), func(b *testing.B) { benchmarkConnect(b, p, regions) })
		}
	}
}

func benchmarkConnect(b *testing.B, p rdma.Provider, regions int) {
	if v, ok := p.(verbs.Provider); ok && !v.Discover().Usable {
		b.Skip("no RDMA device")
	}
	page, err := rdma.AllocMemory("region", 4096, rdma.MemoryOptions{Shareable: true})
	require.NoError(b, err)
	b.Cleanup(func() { require.NoError(b, page.Free()) })
	providers := []rdma.Provider{p}
	node := servertest.Start(b, 1, 8, func(cfg *server.Config) {
		cfg.Providers = providers
		cfg.HostID = "here"
		cfg.Logger = slog.New(slog.DiscardHandler)
	}).Nodes[0]
	for i := range regions {
		require.NoError(b, node.Access.Exporter.AddRegion(defaultNamespaceID, rdma.RegionID(i+1), page))
	}
	connect := func() {
		c, err := core.Dial(b.Context(), core.Config{Config: kvd.Config{
			Endpoints:      []string{node.Address()},
			HostID:         "here",
			ConnectTimeout: time.Minute,
			DialTimeout:    time.Minute,
		}, Providers: providers})
		require.NoError(b, err)
		require.Equal(b, p.Name(), c.Stats().Peers[0].Transport)
		require.NoError(b, c.Close())
	}
	connect()               // the first client makes the node register its regions
	time.Sleep(time.Second) // verbs does that in the background
	before := cpuTime(b)
	b.ReportAllocs()
	for b.Loop() {
		connect()
	}
	b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/float64(b.N), "cpu-us/op")
}

func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
