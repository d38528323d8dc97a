package checkpoint_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestBulkWritesTakeOneRequestForEachNewFile(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("first") // The leader finds out whether the bucket enforces conditions.
		w.flush()
		var requests atomic.Int64
		w.route.Store(new(func(r s3test.Request) {
			if strings.HasPrefix(r.Key, "to/sub/") {
				requests.Add(1)
			}
		}))
		view := w.job.ForBulkWrites(w.ctx, []byte("to/"))
		inGroup := core.InGroup(core.NewWriteGroup())
		const files = 30
		for i := range files {
			key := fmt.Append(nil, "to/sub/", i)
			_, err := view.Stat(w.ctx, key)
			require.ErrorIs(w, err, kvd.ErrNotFound)
			_, err = view.Put(w.ctx, key, []byte("sample"), inGroup)
			require.NoError(w, err)
			if i == 0 {
				w.flush()
			}
		}
		w.flush()
		assert.LessOrEqual(w, requests.Load(), int64(files+1))
	})
}

// A put's version is the index of its log entry, so the versions of two puts show what the first has cost.
func TestLogEntriesOfAFileThatIsWrittenAlone(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("first")
		w.flush()
		const files = 20
		var versions []uint64
		for i := range files + 1 {
			version, err := w.job.Put(w.ctx, fmt.Append(nil, "file-", i), []byte("contents"))
			require.NoError(w, err)
			versions = append(versions, version)
			time.Sleep(3 * roundTrip)
		}
		// The entries are the put, its attempt and its finish. The leader also learns a few keys.
		assert.InDelta(w, 3, float64(versions[files]-versions[0])/files, 0.2)
	})
}

// A copy of a key onto itself returns the key's old version, which says nothing about the changes before the group.
func TestGroupThatBeginsWithATouchFollowsEarlierWrites(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("old")
		w.flush()
		release := w.holdUploads()
		w.put("step/data")
		inGroup := core.InGroup(core.NewWriteGroup())
		for _, target := range []string{"old", "step/done"} {
			_, err := w.job.Copy(w.ctx, []byte("old"), []byte(target), inGroup)
			assert.NoError(w, err)
		}
		time.Sleep(time.Second)
		assert.Empty(w, w.bucket.Keys("step/"))
		release()
		w.flush()
		assert.Equal(w, "data|done", w.waves("step/"))
	})
}

// The changes of a wave leave the queue in a few log entries.
func TestFlushEndsWithItsWave(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		w.put("first")
		w.flush()
		released := make(chan struct{})
		w.route.Store(new(func(r s3test.Request) {
			if r.Op == s3test.OpPut {
				<-released
			}
		}))
		w.putConcurrently("step/", 30)
		time.Sleep(4 * roundTrip) // until all puts are in flight
		time.AfterFunc(roundTrip, func() { close(released) })
		start := time.Now()
		w.flush()
		assert.Less(w, time.Since(start), 2*roundTrip)
	})
}
