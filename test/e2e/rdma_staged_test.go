//go:build rdmaguest

package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// TestRDMALargerThanMemory reads a dataset that does not fit in memory over verbs, first from the origin
// and then from the disk tier.
func TestRDMALargerThanMemory(t *testing.T) {
	const arenaSize, samples, sampleSize = 16 << 20, 320, 110 << 10
	cfg := rdmaConfig(t)
	cfg.Nodes = 1
	cfg.Hosts = cfg.Hosts[:1]
	cfg.Args = append(cfg.Args, fmt.Sprint("--arena-size=", arenaSize))
	c := newCachedDir(t, cfg)
	pool := make([]byte, sampleSize+samples)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(pool)
	var keys [][]byte
	values := map[string][]byte{}
	for i := range samples {
		key := fmt.Sprint("sample", i)
		values[key] = pool[i:][:sampleSize]
		require.NoError(t, os.WriteFile(filepath.Join(c.origin, key), values[key], 0o600))
		keys = append(keys, []byte(key))
	}
	cl := c.dial(t, func(cfg *core.Config) { overVerbs(cfg); cfg.Namespace = "data" })
	epoch := func() kvd.Stats {
		before := cl.Stats()
		for batch := range slices.Chunk(keys, 4) {
			ctx, cancel := withTimeout(waitTimeout)
			for i, r := range cl.GetMany(ctx, core.Items(batch...), nil) {
				require.NoError(t, r.Err)
				require.True(t, bytes.Equal(values[string(batch[i])], r.Value.Data), "contents of %s", batch[i])
			}
			cancel()
		}
		s := cl.Stats().Sub(before)
		t.Logf("%+v; gRPC carried %d of %d bytes", s.Chunks, s.ChunkRPCBytes, s.ChunkBytes)
		require.Less(t, s.ChunkRPCBytes, uint64(samples*sampleSize/20))
		require.Equal(t, "verbs", s.Peers[0].Transport)
		return s
	}
	// A chunk whose slot expires on the slow guest is asked for again, and is then in memory.
	require.Greater(t, epoch().Chunks.Origin, uint64(samples*9/10))
	require.Greater(t, epoch().Chunks.Disk, uint64(samples/2))

	const offset, length = 40 << 10, 20 << 10
	before := cl.Stats()
	for batch := range slices.Chunk(keys, 4) {
		var ranges []kvd.Range
		for _, key := range batch {
			ranges = append(ranges, kvd.Range{Key: key, Offset: offset, Length: length})
		}
		ctx, cancel := withTimeout(waitTimeout)
		for i, r := range cl.GetRanges(ctx, ranges, nil) {
			require.NoError(t, r.Err)
			require.True(t, bytes.Equal(values[string(batch[i])][offset:][:length], r.Value.Data), "range of %s", batch[i])
		}
		cancel()
	}
	s := cl.Stats().Sub(before)
	require.Greater(t, s.Chunks.Disk, uint64(samples/2))
	require.Less(t, s.ChunkRPCBytes, uint64(samples*length/20))
	require.Less(t, s.ChunkBytes, uint64(2*samples*length))
}
