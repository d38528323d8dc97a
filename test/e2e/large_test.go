//go:build e2e || rdmaguest

package e2e

import (
	"fmt"
	"io"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

const largeChunks = 4

func writeLarge(t *testing.T, cl *core.Client) (digest xxh3.Uint128) {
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
func readLarge(t *testing.T, cl *core.Client, transport string, digest xxh3.Uint128) {
	await(t, "every chunk is read over "+transport, func() error {
		before := cl.Stats()
		r, err := cl.Open(t.Context(), []byte("large"))
		require.NoError(t, err)
		defer func() { require.NoError(t, r.Close()) }()
		hash := xxh3.New()
		_, err = io.Copy(hash, r)
		require.NoError(t, err)
		require.Equal(t, digest, hash.Sum128())
		s := cl.Stats().Sub(before)
		oneSided := s.Chunks.Resident >= largeChunks && s.ChunkRPCBytes == 0
		if gets := getsVia(s, transport); gets == 0 || oneSided == (transport == kvd.TransportGRPC) {
			return fmt.Errorf("%d gets, chunks %+v, %d bytes over gRPC", gets, s.Chunks, s.ChunkRPCBytes)
		}
		return nil
	})
}
