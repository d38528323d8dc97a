package localcache

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLockDirWhileOthersRemoveIt(t *testing.T) {
	path := filepath.Join(t.TempDir(), "cache")
	var g errgroup.Group
	for range 8 {
		g.Go(func() error {
			for range 200 {
				d, err := LockDir(t.Context(), path, testutil.WaitTimeout)
				if err != nil {
					return err
				}
				if err := errors.Join(d.Remove(), d.Close()); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
}
