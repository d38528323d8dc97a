package evictable_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestReadsAreReportedPromptlyOnlyNearTheLimit(t *testing.T) {
	for _, test := range []struct {
		name      string
		quota     uint64
		nodeBytes uint64
		isPrompt  bool
	}{
		{name: "small quota", quota: 256 << 20, nodeBytes: 1 << 30, isPrompt: true},
		{name: "small nodes", quota: 4 << 30, nodeBytes: 64 << 20, isPrompt: true},
		{name: "plenty of room", quota: 4 << 30, nodeBytes: 1 << 30},
	} {
		t.Run(test.name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				timers := struct{ clock.Clock }{clock.System} // with clock.System itself the fabric would spin
				fabric, err := simnic.New(simnic.Config{Clock: timers})
				require.NoError(t, err)
				t.Cleanup(fabric.Close)
				f := startFullSize(t, test.quota, func(cfg *server.Config) {
					cfg.DiskCacheBytes = test.nodeBytes
					cfg.Providers = []rdma.Provider{fabric.Host(cfg.ListenAddr)}
				})
				f.ClientConfig.Transport = kvd.TransportAuto
				f.ClientConfig.Providers = []rdma.Provider{fabric.Host("client")}
				f.Client = f.Dial()
				value := valueOf(0, 4<<10)
				f.Store("key", value)
				time.Sleep(10 * time.Second) // until all nodes know the capacity

				reports := f.CountCalls(kvdv1.Access_ReportReads_FullMethodName, func() {
					for range 1000 {
						require.True(t, f.hits("key", value))
						time.Sleep(time.Millisecond)
					}
				})
				if test.isPrompt {
					require.Greater(t, reports, 30)
				} else {
					require.InDelta(t, 10, reports, 5)
				}
			})
		})
	}
}

func TestHitInSharedMemoryNeedsNoFailover(t *testing.T) {
	provider := &shm.Provider{SocketDir: t.TempDir()}
	f := startFullSize(t, ample, func(cfg *server.Config) {
		cfg.HostID = shm.HostID()
		cfg.Providers = []rdma.Provider{provider}
	})
	f.ClientConfig.Transport = kvd.TransportAuto
	f.ClientConfig.Providers = []rdma.Provider{provider}
	f.Client = f.Dial()
	value := valueOf(0, 4<<10)
	f.Store("key", value)
	key := []byte("key")
	dst := make([]byte, len(value))

	// The nodes allocate in this process too, so one quiet sample suffices. With failover, a hit needs over 20.
	const maxAllocations = 19
	testutil.Eventually(t, "a hit allocates little", func() bool {
		allocations := testing.AllocsPerRun(100, func() { _, _ = f.Client.GetInto(f.ctx, key, dst) })
		return allocations <= maxAllocations || testutil.Race
	})
	require.Equal(t, value, dst)

	f.loseLastChunk("key")
	require.False(t, f.hits("key", value))
}
