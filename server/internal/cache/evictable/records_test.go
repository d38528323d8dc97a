package evictable_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestRecordsStayWithinTheConfiguredLimit(t *testing.T) {
	testutil.Slow(t)
	const limit, written = 9 << 19, 5 << 20
	servertest.Virtual(t, func(t *testing.T) {
		f := startFullSize(t, ample, func(cfg *server.Config) {
			cfg.EvictableRecordBytes = limit
			cfg.ArenaBytes = 16 << 20
		})
		f.epoch(rand.New(rand.NewPCG(1, 1)), written/layout.MaxEvictableInline, valueOf(0, layout.MaxEvictableInline))
		time.Sleep(3 * time.Second)
		_, stored := f.listed()
		require.InEpsilon(t, limit, stored, 0.05)
	})
}
