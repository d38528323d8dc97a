//go:build rdmaguest

package e2e

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// TestRDMAWait checks that a waiter that reads over verbs sees a key's creation and its change.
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
		written, err := writer.Put(ctx, key, nil)
		require.NoError(t, err)
		require.NoError(t, waiting.Wait())
		require.Equal(t, written, version)
	}
}
