package client_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestUploadCopyAndRenamePrefix(t *testing.T) {
	withFixture(t, 1, func(t *testing.T, f *fixture) {
		ctx := t.Context()
		c := f.dial(client.Config{Namespace: bucketURL + "run", Writable: true})
		dir := t.TempDir()
		for _, name := range []string{".metadata", "model"} {
			require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(name), 0o600))
		}
		changesBoth := func(keys int64, err error) {
			t.Helper()
			require.NoError(t, err)
			require.EqualValues(t, 2, keys)
		}
		isRefused := func(keys int64, err error) {
			t.Helper()
			require.ErrorIs(t, err, client.ErrInvalid)
			require.Zero(t, keys)
		}
		isRefused(c.UploadPrefix(ctx, dir, []byte("step-10")))
		changesBoth(c.UploadPrefix(ctx, dir, []byte("step-10/")))
		isRefused(c.CopyPrefix(ctx, []byte("step-1"), []byte("last-1")))
		isRefused(c.RenamePrefix(ctx, []byte("step-10/"), []byte("best")))
		isRefused(c.RenamePrefix(ctx, []byte("step-10/"), []byte("step-10/old/")))
		changesBoth(c.CopyLiteralPrefix(ctx, []byte("step-1"), []byte("last-1")))
		changesBoth(c.RenamePrefix(ctx, []byte("last-10/"), []byte("best/")))
		require.Len(t, list(t, c, "best/"), 2)
		require.Len(t, list(t, c, ""), 4)
	})
}
