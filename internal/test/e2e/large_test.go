//go:build e2e || rdmaguest

package e2e

import (
	"fmt"
	"io"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/storage/layout"
)

const largeChunks = 4

func writeLarge(t *testing.T, cl *client.Client) (digest xxh3.Uint128) {
	w, err := cl.Create(t.Context(), []byte("large"))
	require.NoError(t, err)
	hash := xxh3.New()
	_, err = io.CopyN(io.MultiWriter(w, hash), rand.NewChaCha8([32]byte{}), largeChunks*layout.ChunkSize-1)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return hash.Sum128()
}

// readLarge reads and verifies a large value, repeating until its manifest and all its chunks are
// read over the given transport.
func readLarge(t *testing.T, cl *client.Client, transport string, digest xxh3.Uint128) {
	await(t, "every chunk is read over "+transport, func() error {
		before := getsVia(cl.Stats(), transport)
		r, err := cl.Open(t.Context(), []byte("large"))
		require.NoError(t, err)
		defer func() { require.NoError(t, r.Close()) }()
		hash := xxh3.New()
		_, err = io.Copy(hash, r)
		require.NoError(t, err)
		require.Equal(t, digest, hash.Sum128())
		if n := getsVia(cl.Stats(), transport) - before; n < 1+largeChunks {
			return fmt.Errorf("only %d gets", n)
		}
		return nil
	})
}
