package object_test

import (
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestFileAndDirectoryCannotShareAName(t *testing.T) {
	servertest.WithURLs(t, func(t *testing.T, u servertest.URLFixture) {
		c, err := u.Open("out", true)
		require.NoError(t, err)
		put := func(key string, size int) error {
			_, err := c.Put(u.Ctx, []byte(key), make([]byte, size))
			return err
		}
		remove := func(key string) {
			_, err := c.Delete(u.Ctx, []byte(key))
			require.NoError(t, err)
		}
		const chunked = 2 << 20
		require.NoError(t, put("big", 1))
		for range 2 { // before and after a flush
			require.ErrorIs(t, put("big/x", 1), kvd.ErrInvalid)
			require.ErrorIs(t, put("big/x", chunked), kvd.ErrInvalid)
			require.ErrorIs(t, put("big/", 0), kvd.ErrInvalid)
			require.ErrorIs(t, put("a", 1), kvd.ErrInvalid, "another program has made that directory")
			require.NoError(t, c.Flush(u.Ctx, nil, nil))
		}

		// A name is free as soon as its delete is acknowledged.
		remove("big")
		require.NoError(t, put("big/x", 1))
		remove("big/x")
		require.NoError(t, put("big", 1))
		require.NoError(t, c.Flush(u.Ctx, nil, nil))
		require.NoError(t, os.Remove(u.Root+"/out/big"))
		require.NoError(t, put("big/x", 1))

		for i := range 5 {
			results := c.PutMany(u.Ctx, []kvd.Entry{{Key: fmt.Append(nil, i)}, {Key: fmt.Append(nil, i, "/x")}})
			require.ErrorIs(t, errors.Join(results[0].Err, results[1].Err), kvd.ErrInvalid)
			require.True(t, results[0].Err == nil || results[1].Err == nil)
		}
		require.NoError(t, c.Flush(u.Ctx, nil, nil))
	})
}
