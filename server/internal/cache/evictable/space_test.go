package evictable_test

import (
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A faultyDrive is a cache drive that can fail, and whose volume others can fill.
type faultyDrive struct {
	vfs.FS
	failed, full atomic.Bool
}

func (d *faultyDrive) GetDiskUsage(string) (vfs.DiskUsage, error) {
	switch {
	case d.failed.Load():
		return vfs.DiskUsage{}, syscall.EIO
	case d.full.Load():
		return vfs.DiskUsage{TotalBytes: 1 << 40, AvailBytes: 1 << 20}, nil
	}
	return vfs.DiskUsage{TotalBytes: 1 << 40, AvailBytes: 1 << 40}, nil
}

// withSizes gives each node memory and a drive of the given sizes.
func withSizes(memory, drive uint64) func(*server.Config) {
	return func(cfg *server.Config) {
		cfg.ArenaBytes = memory
		cfg.DiskCacheBytes = drive
	}
}

// requireListedValuesHit checks that the nodes have kept all values that have not been evicted.
func (f *fixture) requireListedValuesHit(value []byte) (keys []string) {
	f.T.Helper()
	time.Sleep(2 * time.Second)
	keys, _ = f.listed()
	for _, key := range keys {
		require.True(f.T, f.hits(key, value), "the value of %s was dropped", key)
	}
	return keys
}

func TestOtherNodesTakeWhatADriveCannot(t *testing.T) {
	const size, keys = 256 << 10, 72 // A third of them is more than a node's memory holds.
	for name, breakDrive := range map[string]func(*faultyDrive){
		"failed": func(d *faultyDrive) { d.failed.Store(true) },
		"full":   func(d *faultyDrive) { d.full.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				drive := &faultyDrive{FS: vfs.Default}
				f := startFullSize(t, ample, withSizes(4<<20, 16<<20), func(cfg *server.Config) {
					if servertest.FounderID(cfg) == 1 {
						cfg.DiskCacheFS = drive
					}
				})
				breakDrive(drive)
				time.Sleep(2 * time.Second)
				rng := rand.New(rand.NewPCG(1, 1))
				f.epoch(rng, keys, valueOf(0, size))
				require.InDelta(t, 1, f.epoch(rng, keys, valueOf(0, size)), 0)
			})
		})
	}
}

func TestNamespacesShareMemoryThatExceedsTheDrives(t *testing.T) {
	testutil.Slow(t)
	const memory, size = 32 << 20, 256 << 10
	servertest.Virtual(t, func(t *testing.T) {
		first := startFullSize(t, ample, withSizes(memory, memory/16))
		// Half of these would fill a namespace's half of the memory, if none of that were slack.
		keys := 3 * (memory - int(first.Nodes[0].Store.Arena.StagingBytes())) / size
		cluster := *first.LargeValueFixture
		second := &fixture{LargeValueFixture: &cluster, ctx: first.ctx}
		second.create(admin.NamespaceSpec{Name: "b", StorageQuota: ample})
		rng := rand.New(rand.NewPCG(1, 1))
		value := valueOf(0, size)
		// The first namespace has all memory when the second begins.
		// Memory changes hands a region at a time, and each step costs hits for an epoch or two.
		goodEpochs := 0
		for epoch := 0; goodEpochs < 3; epoch++ {
			require.Less(t, epoch, 32, "the namespaces do not reach equal shares")
			hits := [2]float64{first.epoch(rng, keys, value), second.epoch(rng, keys, value)}
			t.Logf("hits: %.2f", hits)
			goodEpochs++
			if min(hits[0], hits[1]) <= 0.3 {
				goodEpochs = 0
			}
		}
		first.requireListedValuesHit(value)
		second.requireListedValuesHit(value)
	})
}

func TestPutThatAllNodesRefuse(t *testing.T) {
	const nodeBytes, size = 8 << 20, 256 << 10
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, withSizes(nodeBytes/2, nodeBytes))
		time.Sleep(5 * time.Second)
		value := valueOf(0, size)
		var entries []kvd.Entry
		for i := range 4 * nodeBytes / size {
			entries = append(entries, kvd.Entry{Key: fmt.Append(nil, i), Value: value})
		}
		for _, result := range f.Client.PutMany(f.ctx, entries) {
			require.NoError(t, result.Err, "a batch that exceeds the nodes replaces its own values")
		}
		kept := f.requireListedValuesHit(value)
		require.Greater(t, len(kept)*size, 3*nodeBytes*3/4)

		f.Store("large", valueOf(1, nodeBytes/4))
		require.True(t, f.hits("large", valueOf(1, nodeBytes/4)), "others are evicted for a large value")

		before, _ := f.listed()
		start := time.Now()
		_, err := f.Client.Put(f.ctx, []byte("huge"), make([]byte, nodeBytes))
		require.ErrorIs(t, err, kvd.ErrQuotaExceeded)
		require.Less(t, time.Since(start), 3*time.Second)
		after, _ := f.listed()
		require.Equal(t, before, after, "nothing is evicted for a value that fits on no node")
	})
}

// A stream that states its size is refused by a node that could take only its first chunks.
func TestStreamGoesToANodeWithRoomForAllOfIt(t *testing.T) {
	const size = 3 * layout.RunChunks * layout.ChunkSize
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, withSizes(4<<20, 8<<20), func(cfg *server.Config) {
			if servertest.FounderID(cfg) == 1 {
				cfg.DiskCacheBytes = 128 << 20
			}
		})
		for i := range 6 {
			time.Sleep(15 * time.Second) // The client forgets which nodes were full.
			key := fmt.Sprint(i)
			w, err := f.Client.Create(f.ctx, []byte(key), core.ExpectedSize(size))
			require.NoError(t, err)
			_, err = w.Write(valueOf(i, size))
			require.NoError(t, err)
			require.NoError(t, w.Close())
			for _, receipt := range f.manifest(key).Receipts {
				require.EqualValues(t, 1, receipt.Owner)
			}
		}
	})
}

func TestChunksOfARefusedValueDoNotAwaitTheGracePeriod(t *testing.T) {
	testutil.Slow(t)
	// The value is within the namespace's limit. Each node takes its first chunks, and then runs out of room.
	const size = (layout.OwnerChunks + 1) * layout.ChunkSize
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, withSizes(4<<20, 32<<20), func(cfg *server.Config) { cfg.ChunkGrace = time.Hour })
		_, err := f.Client.Put(f.ctx, []byte("key"), make([]byte, size))
		require.ErrorIs(t, err, owner.ErrNoRoom)
		require.Zero(t, f.chunks())
	})
}
