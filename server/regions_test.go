package server

import (
	"fmt"
	"log/slog"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/rdma/verbs"
)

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
	node := startCluster(b, 1, 8, func(cfg *Config) {
		cfg.Providers = providers
		cfg.HostID = "here"
		cfg.Logger = slog.New(slog.DiscardHandler)
	}).nodes[0]
	const defaultNamespace = 1
	for i := range regions {
		require.NoError(b, node.export.AddRegion(defaultNamespace, rdma.RegionID(i+1), page))
	}
	connect := func() {
		c, err := client.Dial(b.Context(), client.Config{
			Endpoints: []string{node.Address()}, Providers: providers, HostID: "here", ConnectTimeout: time.Minute, DialTimeout: time.Minute,
		})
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
