package sdk

import (
	"errors"
	"fmt"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/simnic"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A cost is the work that one call causes in a client and three nodes. Unlike time, it can be counted on a busy
// machine. The allocations include those of the simulated network.
type cost struct {
	allocations, reads, requests, logEntries, syncs float64
}

const (
	costShards = 4
	costBatch  = 64
	// costCalls are averaged, so that background work adds less than half a unit to a call's cost.
	costCalls = 30
)

// A costedCall makes a call with some entries, which exist, and a buffer that has room for their values.
type costedCall func(t *testing.T, c *core.Client, entries []kvd.Entry, dst []byte) func() error

// The limits have some slack where a cost depends on the placement of keys, which is random, or on the scheduler. If a
// change lowers a cost, lower its limit too. Raise one only if `make bench-compare` shows that the call is no slower.
var costLimits = []struct {
	name       string
	evicts     bool
	valueBytes int
	call       costedCall
	limit      cost
}{
	{
		name:       "get",
		valueBytes: 1 << 10,
		call:       costGet,
		limit:      cost{reads: 3},
	},
	{
		name:       "get of a batch",
		valueBytes: 1 << 10,
		call:       costGetMany,
		limit:      cost{allocations: 13, reads: 67},
	},
	{
		name:       "get of an evictable value",
		evicts:     true,
		valueBytes: 128 << 10,
		call:       costGet,
		limit:      cost{allocations: 24, reads: 5},
	},
	{
		name:       "get of evictable values",
		evicts:     true,
		valueBytes: 4 << 10,
		call:       costGetMany,
		limit:      cost{allocations: 355, reads: 195},
	},
	{
		name:       "put",
		valueBytes: 1 << 10,
		call:       costPut,
		limit:      cost{allocations: 485, requests: 1, logEntries: 1, syncs: 3},
	},
	{
		name:       "put of a batch",
		valueBytes: 1 << 10,
		call:       costPutMany,
		limit:      cost{allocations: 3150, requests: 4, logEntries: 4, syncs: 12},
	},
	{
		name:       "put of an evictable value",
		evicts:     true,
		valueBytes: 128 << 10,
		call:       costPut,
		limit:      cost{allocations: 915, requests: 2, logEntries: 1, syncs: 3},
	},
	{
		name:       "put of evictable values",
		evicts:     true,
		valueBytes: 4 << 10,
		call:       costPutMany,
		limit:      cost{allocations: 9300, requests: 8, logEntries: 4, syncs: 12},
	},
}

func costGet(t *testing.T, c *core.Client, entries []kvd.Entry, dst []byte) func() error {
	return func() error {
		_, err := c.GetInto(t.Context(), entries[0].Key, dst)
		return err
	}
}

func costGetMany(t *testing.T, c *core.Client, entries []kvd.Entry, dst []byte) func() error {
	var items []kvd.Item
	for _, e := range entries {
		items = append(items, core.Items(e.Key)...)
	}
	return func() (err error) {
		for _, result := range c.GetMany(t.Context(), items, dst) {
			err = errors.Join(err, result.Err)
		}
		return err
	}
}

func costPut(t *testing.T, c *core.Client, entries []kvd.Entry, _ []byte) func() error {
	return func() error {
		_, err := c.Put(t.Context(), entries[0].Key, entries[0].Value)
		return err
	}
}

func costPutMany(t *testing.T, c *core.Client, entries []kvd.Entry, _ []byte) func() error {
	return func() (err error) {
		for _, result := range c.PutMany(t.Context(), entries) {
			err = errors.Join(err, result.Err)
		}
		return err
	}
}

func TestCostsOfCalls(t *testing.T) {
	for _, test := range costLimits {
		t.Run(test.name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				f := startCounted(t)
				spec := admin.NamespaceSpec{Name: "counted", Evict: test.evicts, StorageQuota: 1 << 30}
				f.UseNamespace(spec)
				entries := make([]kvd.Entry, min(costBatch, mib/test.valueBytes))
				for i := range entries {
					entries[i] = kvd.Entry{Key: fmt.Appendf(nil, "key-%d", i), Value: servertest.RandomValue(test.valueBytes)}
				}
				require.NoError(t, costPutMany(t, f.Client, entries, nil)())
				time.Sleep(time.Second) // for the client's sessions with all nodes

				call := test.call(t, f.Client, entries, make([]byte, len(entries)*test.valueBytes))
				got := measureCost(t, f, call)
				t.Logf("%+v", got)
				checkCost(t, "READs", got.reads, test.limit.reads)
				checkCost(t, "requests", got.requests, test.limit.requests)
				checkCost(t, "log entries", got.logEntries, test.limit.logEntries)
				checkCost(t, "syncs", got.syncs, test.limit.syncs)
				if !testutil.Race {
					checkCost(t, "allocations", got.allocations, test.limit.allocations)
				}
			})
		})
	}
}

func checkCost(t *testing.T, what string, got, limit float64) {
	t.Helper()
	assert.Less(t, got, limit+0.5, what)
	assert.GreaterOrEqual(t, got, limit/4, "%s are far below their limit; lower it, or repair their count", what)
}

// startCounted starts three nodes, whose memory clients read over a simulated network without delays.
func startCounted(t *testing.T) *servertest.LargeValueFixture {
	timers := struct{ clock.Clock }{clock.System} // with clock.System itself the fabric would spin
	fabric, err := simnic.New(simnic.Config{Clock: timers})
	require.NoError(t, err)
	t.Cleanup(fabric.Close)
	nodes := servertest.Start(t, 3, costShards, func(cfg *server.Config) {
		cfg.Providers = []rdma.Provider{fabric.Host(cfg.ListenAddr)}
	})
	nodes.RotateLeaders(costShards, 0)
	f := &servertest.LargeValueFixture{Cluster: nodes}
	f.ClientConfig.Config = kvd.Config{Endpoints: nodes.Configs[0].Join, Dialer: servertest.Dial}
	f.ClientConfig.Providers = []rdma.Provider{fabric.Host("client")}
	return f
}

// measureCost returns the mean cost of a call once caches and pools are warm.
func measureCost(t *testing.T, f *servertest.LargeValueFixture, call func() error) cost {
	// With one thread, the goroutines interleave alike on all machines, and so form the same batches.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var err error
	repeat := func() {
		for range costCalls {
			err = errors.Join(err, call())
		}
	}
	repeat()
	before := countWork(t, f)
	allocations := testing.AllocsPerRun(1, repeat) // calls repeat twice, and counts the second time
	after := countWork(t, f)
	require.NoError(t, err)
	return cost{
		allocations: allocations / costCalls,
		reads:       (after.reads - before.reads) / (2 * costCalls),
		requests:    (after.requests - before.requests) / (2 * costCalls),
		logEntries:  (after.logEntries - before.logEntries) / (2 * costCalls),
		syncs:       (after.syncs - before.syncs) / (2 * costCalls),
	}
}

// countWork returns the totals so far, except for allocations.
func countWork(t *testing.T, f *servertest.LargeValueFixture) cost {
	stats := f.Client.Stats()
	total := cost{
		reads:      float64(stats.ObjectReads + stats.BucketReads + stats.RecordReads),
		logEntries: float64(f.Nodes[0].LogEntries()),
	}
	for _, n := range f.Nodes {
		total.requests += servertest.Metric(t, n, "kvd_rpc_total")
		total.syncs += servertest.Metric(t, n, "kvd_log_sync_seconds")
	}
	return total
}
