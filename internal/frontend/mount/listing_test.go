package mount

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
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
