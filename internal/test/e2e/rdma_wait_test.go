//go:build rdmaguest

package e2e

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// TestRDMAWait checks that a waiter polls with READs alone, and sees a key's creation and its change.
func TestRDMAWait(t *testing.T) {
	c := rdmaNodes(t)
	writer, waiter := c.dial(t, overAuto), c.dial(t, overVerbs)
	key := []byte("wait/key")
	ctx, cancel := withTimeout(4 * waitTimeout)
	defer cancel()
	var version uint64
	for range 2 {
		var waiting errgroup.Group
		waiting.Go(func() (err error) {
			version, err = waiter.Wait(ctx, key, version)
			return err
		})
		since := waiter.Stats()
		await(t, "ten polls in a row need no get over gRPC", func() error {
			now := waiter.Stats()
			if getsVia(now.Sub(since), "grpc") > 0 {
				since = now
			}
			if reads := now.Sub(since).RecordReads; reads < 20 {
				return fmt.Errorf("%d READs of control records; fallbacks %v", reads, now.Fallbacks)
			}
			return nil
		})
		written, err := writer.Put(ctx, key, nil)
		require.NoError(t, err)
		require.NoError(t, waiting.Wait())
		require.Equal(t, written, version)
	}
}
