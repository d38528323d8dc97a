package checkpoint_test

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// withSmallDrives runs f with two nodes whose drives have room for a value of three pieces and the
// piece that its writer opens in advance, but not for two such values.
func withSmallDrives(t *testing.T, grace time.Duration, f func(*testing.T, placedFixture)) {
	const pieceFile = smallPiece * 3 / 2 // with the chunks' headers
	withPlaced(t, 2, f, func(cfg *server.Config) {
		cfg.ChunkGrace = grace
		cfg.MinFreeDisk = servertest.MinFreeDisk
		disk := &servertest.FakeDisk{FS: cfg.FS, Values: filepath.Join(cfg.DataDir, "pieces")}
		disk.Free.Store(servertest.MinFreeDisk*3/2 + 5*pieceFile)
		cfg.FS = disk
	})
}

func TestSaveWaitsForEviction(t *testing.T) {
	testutil.Slow(t)
	withSmallDrives(t, time.Minute, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		want := map[string][]byte{}
		for step := range 3 {
			key := fmt.Sprint("step-", step)
			want[key] = servertest.RandomValue(3 * smallPiece)
			w.Store(key, want[key])
		}
		w.Flush()
		requireOrigin(w.WritableFixture, want)
	})
}

func TestSaveWaitsForUploadsToMakeRoom(t *testing.T) {
	withSmallDrives(t, 10*time.Second, func(t *testing.T, w placedFixture) {
		value := servertest.RandomValue(3 * smallPiece)
		w.Store("first", value)
		shard := w.Runs.ShardOf([]byte("k"))
		replica := w.Nodes[w.LeaderOf(shard)].Store.Replicas.Get(shard)
		before := replica.AppliedIndex()
		_, err := w.Runs.Put(w.Ctx, []byte("second"), value)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "uploads to the origin will make room")
		require.Less(t, replica.AppliedIndex()-before, uint64(35), "retries must not cost log entries")

		w.Refusal.Store(nil)
		w.Flush()
		w.Store("second", value)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"first": value, "second": value})
	})
}

func TestHungDrivesLoseNothing(t *testing.T) { testDrivesLoseNothing(t, faultfs.Hung) }

func TestUnknownErrorsLoseNothing(t *testing.T) { testDrivesLoseNothing(t, faultfs.Stale) }

func testDrivesLoseNothing(t *testing.T, fault faultfs.Fault) {
	withDrives(t, 2, func(t *testing.T, w placedFixture, drives []*faultfs.FS) {
		value := servertest.RandomValue(smallPiece)
		w.Refusal.Store(&origin.ErrUnavailable)
		w.writeFrom(0, "data", value)
		// The origin keeps refusing, because the uploader may already have the value in memory.
		setFault(fault, drives...)
		_, err := w.Runs.Get(w.Ctx, []byte("data"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		w.awaitReason(health.LackingCopies)
		time.Sleep(40 * time.Second) // longer than unreachable holders get

		require.NotContains(t, healthCodes(w.WritableFixture), health.ValueLost)
		plan, err := w.Runs.PlanRollback(w.Ctx)
		require.NoError(t, err)
		require.Zero(t, plan.Changes)
		_, err = w.Runs.Get(w.Ctx, []byte("data"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.NotErrorIs(t, err, kvd.ErrValueLost)
		w.Store("done", nil)

		setFault(faultfs.None, drives...)
		w.Refusal.Store(nil)
		w.Flush()
		requireOrigin(w.WritableFixture, map[string][]byte{"data": value, "done": {}})
		w.awaitHolders(10*time.Second, "both copies", func(nodes []uint64) bool { return len(nodes) == 2 })
	})
}

func TestGarbageLeavesRoomOnTheDrives(t *testing.T) {
	// Garbage takes up to half of a drive. Its files outlast its records by a sweep, during which the writer may take
	// half of the rest. That quarter must exceed the 8 MiB of garbage that are always allowed.
	const valueBytes, driveBytes = 3 << 20, 40 << 20
	withPlaced(t, 2, func(t *testing.T, w placedFixture) {
		w.Refusal.Store(nil)
		value := servertest.RandomValue(valueBytes)
		for range driveBytes/valueBytes + 1 {
			w.Store("latest", value)
			w.Flush()
			time.Sleep(2 * time.Second)
			for _, n := range w.Nodes {
				require.Less(t, n.Drives.Bytes(), uint64(driveBytes-2*valueBytes), "other namespaces must have room")
			}
		}
	}, func(cfg *server.Config) {
		cfg.MaxInlineBytes = 1 << 20
		cfg.PieceChunks = 1
		cfg.ChunkGrace = 30 * time.Second // outlasts the writes, unless they wait
		cfg.MinFreeDisk = servertest.MinFreeDisk
		disk := &servertest.FakeDisk{FS: cfg.FS, Values: filepath.Join(cfg.DataDir, "pieces")}
		disk.Free.Store(servertest.MinFreeDisk*3/2 + driveBytes)
		cfg.FS = disk
	})
}
