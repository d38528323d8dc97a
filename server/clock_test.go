package server

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/testutil"
)

// wrongClock is a wall clock that can be set.
type wrongClock struct {
	clock.Clock
	offset atomic.Int64
}

func (c *wrongClock) Now() time.Time { return time.Now().Add(time.Duration(c.offset.Load())) }

func TestWrongClockDestroysNothing(t *testing.T) {
	testutil.Slow(t)
	const year = 365 * 24 * time.Hour
	for _, c := range []struct {
		nodes  int // running
		offset time.Duration
	}{
		{nodes: 3, offset: year},
		{nodes: 3, offset: -year},
		{nodes: 2, offset: year},
		{nodes: 2, offset: -year},
	} {
		withLargeValues(t, 3, func(t *testing.T, ctx context.Context, f *largeFixture) {
			if c.nodes == 2 { // restart, so that the two know nothing of the third clock
				f.stop()
				f.mustStart(0, 1)
			}
			put := func(key []byte, ttl time.Duration) {
				_, err := f.sdk.Put(ctx, key, []byte("value"), core.TTL(ttl))
				require.NoError(t, err)
			}
			large := randomValue(5 * testChunkSize)
			before := f.key
			shard := f.shardOf(before)
			during := []byte(f.keyOf(shard, 3))
			put(before, time.Hour)
			leader := f.leaderOf(shard)
			wrong := f.cfgs[leader].Clock.(*wrongClock)
			w, err := f.sdk.Create(ctx, during)
			require.NoError(t, err)
			_, err = w.Write(large)
			require.NoError(t, err)

			wrong.offset.Store(int64(c.offset))
			<-time.After(10 * time.Second)
			require.NoError(t, w.Close(), "the blob must not expire")
			got, err := f.sdk.Get(ctx, during)
			require.NoError(t, err)
			require.Equal(t, large, got.Data)
			put(during, time.Hour)
			report := damageFixture{f.testCluster, f.cfg}.awaitHealth(health.Degraded, health.ClockSkew)
			var blamed []uint64
			for _, r := range report.Reasons {
				if r.Code == health.ClockSkew {
					blamed = append(blamed, r.Nodes...)
				}
			}
			if c.nodes == 3 {
				require.Equal(t, []uint64{uint64(leader + 1)}, blamed)
				put([]byte("brief"), time.Second)
			}

			wrong.offset.Store(0)
			<-time.After(10 * time.Second)
			for _, key := range [][]byte{before, during} {
				_, err := f.sdk.Get(ctx, key)
				require.NoError(t, err, "%s", key)
			}
			_, err = f.sdk.Get(ctx, []byte("brief"))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}, func(cfg *Config) { cfg.Clock = &wrongClock{Clock: clock.System} })
	}
}
