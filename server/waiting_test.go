package server

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/faultfs"
	"github.com/kvd-io/kvd/test/testutil"
)

// withSmallDrives runs f with two nodes whose drives have room for a value of three pieces and the
// piece that its writer opens in advance, but not for two such values.
func withSmallDrives(t *testing.T, grace time.Duration, f func(*testing.T, placedFixture)) {
	const pieceFile = smallPiece * 3 / 2 // with the chunks' headers
	withPlaced(t, 2, f, func(cfg *Config) {
		cfg.ChunkGrace = grace
		cfg.MinFreeDisk = testMinFree
		disk := &fakeDisk{FS: cfg.FS, values: filepath.Join(cfg.DataDir, "pieces")}
		disk.free.Store(testMinFree*3/2 + 5*pieceFile)
		cfg.FS = disk
	})
}

func TestSaveWaitsForEviction(t *testing.T) {
	testutil.Slow(t)
	withSmallDrives(t, time.Minute, func(t *testing.T, w placedFixture) {
		w.refusal.Store(nil)
		want := map[string][]byte{}
		for step := range 3 {
			key := fmt.Sprint("step-", step)
			want[key] = randomValue(3 * smallPiece)
			w.store(key, want[key])
		}
		w.flush()
		w.requireOrigin(want)
	})
}

func TestSaveWaitsForUploadsToMakeRoom(t *testing.T) {
	withSmallDrives(t, 10*time.Second, func(t *testing.T, w placedFixture) {
		value := randomValue(3 * smallPiece)
		w.store("first", value)
		shard := w.runs.ShardOf([]byte("k"))
		replica := w.nodes[w.leaderOf(shard)].store.Replicas.Get(shard)
		before := replica.AppliedIndex()
		_, err := w.runs.Put(w.ctx, []byte("second"), value)
		require.ErrorIs(t, err, kvd.ErrDirtyLimit)
		require.ErrorContains(t, err, "uploads to the origin will make room")
		require.Less(t, replica.AppliedIndex()-before, uint64(35), "retries must not cost log entries")

		w.refusal.Store(nil)
		w.flush()
		w.store("second", value)
		w.flush()
		w.requireOrigin(map[string][]byte{"first": value, "second": value})
	})
}

func TestHungDrivesLoseNothing(t *testing.T) { testDrivesLoseNothing(t, faultfs.Hung) }

func TestUnknownErrorsLoseNothing(t *testing.T) { testDrivesLoseNothing(t, faultfs.Stale) }

func testDrivesLoseNothing(t *testing.T, fault faultfs.Fault) {
	withDrives(t, 2, func(t *testing.T, w placedFixture, drives []*faultfs.FS) {
		value := randomValue(smallPiece)
		w.refusal.Store(&origin.ErrUnavailable)
		w.writeFrom(0, "data", value)
		// The origin keeps refusing, because the uploader may already have the value in memory.
		setFault(fault, drives...)
		_, err := w.runs.Get(w.ctx, []byte("data"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		w.awaitReason(health.LackingCopies)
		time.Sleep(40 * time.Second) // longer than unreachable holders get

		require.NotContains(t, w.healthCodes(), health.ValueLost)
		plan, err := w.runs.PlanRollback(w.ctx)
		require.NoError(t, err)
		require.Zero(t, plan.Changes)
		_, err = w.runs.Get(w.ctx, []byte("data"))
		require.ErrorIs(t, err, kvd.ErrUnavailable)
		require.NotErrorIs(t, err, kvd.ErrValueLost)
		w.store("done", nil)

		setFault(faultfs.None, drives...)
		w.refusal.Store(nil)
		w.flush()
		w.requireOrigin(map[string][]byte{"data": value, "done": {}})
		w.awaitHolders(10*time.Second, "both copies", func(nodes []uint64) bool { return len(nodes) == 2 })
	})
}
