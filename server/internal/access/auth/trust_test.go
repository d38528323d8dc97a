package auth

import (
	"context"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

type fakeFreshness struct {
	current   bool
	delay     time.Duration // of each refresh
	refreshes int
}

func (f *fakeFreshness) RefreshTokens(ctx context.Context) error {
	f.refreshes++
	syncutil.Sleep(ctx, f.delay)
	return ctx.Err()
}

func (f *fakeFreshness) ReceivesRevocations() bool { return f.current }

func TestTrustTellsANewNodeFromAnIsolatedOne(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		freshness := &fakeFreshness{}
		trust := NewTrust(vfs.NewMem(), "", freshness, clock.System)
		require.ErrorIs(t, trust.Check(), errTokensUnconfirmed)

		freshness.current = true
		require.NoError(t, trust.Check())

		freshness.current = false
		time.Sleep(trustPeriod - time.Second)
		require.NoError(t, trust.Check())
		time.Sleep(time.Second)
		require.ErrorIs(t, trust.Check(), errTokensOutdated)
	})
}
