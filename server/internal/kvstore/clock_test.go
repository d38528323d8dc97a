package kvstore_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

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
		servertest.WithLargeValues(t, 3, func(t *testing.T, ctx context.Context, f *servertest.LargeValueFixture) {
			if c.nodes == 2 { // restart, so that the two know nothing of the third clock
				f.Stop()
				f.MustStart(0, 1)
			}
			put := func(key []byte, ttl time.Duration) {
				_, err := f.Client.Put(ctx, key, []byte("value"), core.TTL(ttl))
				require.NoError(t, err)
			}
			large := servertest.RandomValue(5 * servertest.ChunkSize)
			before := f.Key
			shard := f.ShardOf(before)
			during := []byte(f.KeyOf(shard, 3))
			put(before, time.Hour)
			leader := f.LeaderOf(shard)
			wrong := f.Configs[leader].Clock.(*servertest.SkewedClock)
			w, err := f.Client.Create(ctx, during)
			require.NoError(t, err)
			_, err = w.Write(large)
			require.NoError(t, err)

			wrong.Offset.Store(int64(c.offset))
			<-time.After(10 * time.Second)
			require.NoError(t, w.Close(), "the blob must not expire")
			got, err := f.Client.Get(ctx, during)
			require.NoError(t, err)
			require.Equal(t, large, got.Data)
			put(during, time.Hour)
			report := damageFixture{f.Cluster, f.ClientConfig}.awaitHealth(health.Degraded, health.ClockSkew)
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

			wrong.Offset.Store(0)
			<-time.After(10 * time.Second)
			for _, key := range [][]byte{before, during} {
				_, err := f.Client.Get(ctx, key)
				require.NoError(t, err, "%s", key)
			}
			_, err = f.Client.Get(ctx, []byte("brief"))
			require.ErrorIs(t, err, kvd.ErrNotFound)
		}, func(cfg *server.Config) { cfg.Clock = &servertest.SkewedClock{Clock: clock.System} })
	}
}
