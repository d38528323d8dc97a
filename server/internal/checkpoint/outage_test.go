package checkpoint_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestTrackedCallsWaitForUploads(t *testing.T) {
	const dirtyLimit, callTimeout = 4 << 20, 30 * time.Second
	for name, test := range map[string]struct{ refusal, wantWrite, wantListing error }{
		"outage": {refusal: origin.ErrUnavailable},
		"denial": {refusal: origin.ErrDenied, wantWrite: kvd.ErrDirtyLimit, wantListing: kvd.ErrOriginDenied},
	} {
		t.Run(name, func(t *testing.T) {
			servertest.WithWritable(t, 1, dirtyLimit, func(t *testing.T, w *servertest.WritableFixture) {
				w.ClientConfig.CallTimeout = callTimeout
				c := w.Dial("runs")
				w.Refusal.Store(&test.refusal)
				w.Store("first", servertest.RandomValue(dirtyLimit))

				ctx := outage.WithTracker(context.WithoutCancel(w.Ctx), &outage.Tracker{})
				var writes, listing errgroup.Group
				for key, size := range map[string]int{"small": 1, "large": 2 << 20} {
					writes.Go(func() error {
						_, err := c.Put(ctx, []byte(key), make([]byte, size))
						return err
					})
				}
				listing.Go(func() error {
					_, err := c.At(ctx, "")
					return err
				})
				time.Sleep(4 * callTimeout)
				w.Refusal.Store(nil)
				require.ErrorIs(t, writes.Wait(), test.wantWrite)
				require.ErrorIs(t, listing.Wait(), test.wantListing)
			})
		})
	}
}
