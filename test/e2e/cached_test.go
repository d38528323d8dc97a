//go:build e2e || rdmaguest

package e2e

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/storage/layout"
)

// cachedDir is a cluster whose namespace "data" caches a directory.
type cachedDir struct {
	*cluster
	origin       string
	keys, values [][]byte
}

// There is one more chunk than there are files, because the first file has two chunks.
const cachedFiles, cachedChunks = 60, 61

// cachedContents returns the names and contents of the files of every cachedDir.
func cachedContents() (keys, values [][]byte) {
	rng := rand.NewChaCha8([32]byte{})
	for i := range cachedFiles {
		value := make([]byte, 100*i)
		if i == 0 {
			value = make([]byte, layout.ChunkSize+1)
		}
		_, _ = rng.Read(value)
		keys = append(keys, fmt.Appendf(nil, "%02d", i))
		values = append(values, value)
	}
	return keys, values
}

// cachedBytes is the total size of the files.
const cachedBytes = layout.ChunkSize + 1 + 100*cachedFiles*(cachedFiles-1)/2

func newCachedDir(t *testing.T, cfg devcluster.Config) *cachedDir {
	c := &cachedDir{origin: tempDir(t)}
	c.keys, c.values = cachedContents()
	for i, key := range c.keys {
		require.NoError(t, os.WriteFile(filepath.Join(c.origin, string(key)), c.values[i], 0o644))
	}
	cfg.Args = append(cfg.Args, "--store", "file://"+c.origin)
	c.cluster = newCluster(t, cfg)
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	_, err := c.admin(t).CreateNamespace(ctx, admin.NamespaceSpec{Name: "data", Origin: "file://" + c.origin})
	require.NoError(t, err)
	return c
}

// epoch reads and verifies every file once, and returns how many chunks came from each source, such
// as memory or the origin.
func (c *cachedDir) epoch(t *testing.T, cl *core.Client) kvd.ChunkStats {
	ctx, cancel := withTimeout(waitTimeout)
	defer cancel()
	before := cl.Stats()
	for i, r := range cl.GetMany(ctx, core.Items(c.keys...), nil) {
		require.NoError(t, r.Err)
		require.True(t, bytes.Equal(c.values[i], r.Value.Data), "contents of %s", c.keys[i])
	}
	return cl.Stats().Sub(before).Chunks
}

// readOneSided returns a client that has read all files with one-sided READs over the given
// transport.
func (c *cachedDir) readOneSided(t *testing.T, transport func(*core.Config)) *core.Client {
	cl := c.dial(t, func(cfg *core.Config) { transport(cfg); cfg.Namespace = "data" })
	await(t, "every chunk is read one-sidedly", func() error {
		// Allow one chunk to be served over gRPC, which happens if two keys have the same
		// fingerprint in the hash index.
		if n := c.epoch(t, cl); n.Resident < cachedChunks-1 || n.Origin > 0 {
			return fmt.Errorf("%+v", n)
		}
		return nil
	})
	return cl
}

// killOwner kills a node and checks that all reads still succeed, with only some of the chunks
// fetched from the origin again.
func (c *cachedDir) killOwner(t *testing.T, cl *core.Client) {
	require.NoError(t, c.Node(1).Kill())
	require.Less(t, c.epoch(t, cl).Origin, uint64(cachedChunks*3/4))
}
