package mount

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A node can report an outage, or the end of the deadline, before the mount's own context has ended.
func TestAwaitListingOutlastsAnOutage(t *testing.T) {
	for failure, want := range map[error]error{
		kvd.ErrOriginUnavailable: nil,
		context.DeadlineExceeded: nil,
		kvd.ErrDenied:            kvd.ErrDenied,
	} {
		testutil.Bubble(t, func(t *testing.T) {
			recovery := time.Now().Add(time.Minute)
			list := func(context.Context) (bool, error) {
				if time.Now().Before(recovery) {
					return false, failure
				}
				return false, nil
			}
			var cfg Config
			cfg.Logger = slog.New(slog.DiscardHandler)
			_, err := awaitListing(t.Context(), list, cfg)
			require.ErrorIs(t, err, want, failure)
		})
	}
}

func TestFirstListingMayTakeLongToScan(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		scan := func(ctx context.Context) (bool, error) {
			for range 10 {
				if !syncutil.Sleep(ctx, checkTimeout/4) {
					return false, ctx.Err()
				}
				origin.ReportScanProgress(ctx)
			}
			return false, nil
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*checkTimeout)
		defer cancel()
		var cfg Config
		cfg.Logger = slog.New(slog.DiscardHandler)
		_, err := awaitListing(ctx, scan, cfg)
		require.NoError(t, err)
	})
}
