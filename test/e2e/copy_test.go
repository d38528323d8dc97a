//go:build e2e

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// statJSON is the output of kvctl stat.
type statJSON struct {
	Version                uint64
	Modified, ETag, Digest string
	ContentType            string `json:"content_type"`
	Metadata               map[string]string
}

func (c *cluster) stat(t *testing.T, key string) (s statJSON) {
	t.Helper()
	decode(t, c.kvctl(t, "-o", "json", "stat", key), &s)
	return s
}

func TestCopyAndMoveKey(t *testing.T) {
	c := sharedNodes(t)
	for _, value := range []string{"small", noise(2<<20 + 1)} {
		succeeded(t, c.kvctlIn(t, []byte(value), "put", "cp/a", "-", "--content-type", "a/b", "--metadata", "k=v=w"))
		source := c.stat(t, "cp/a")
		require.Equal(t, map[string]string{"k": "v=w"}, source.Metadata)
		for _, args := range [][]string{{"ls", "-o", "wide", "cp/a"}, {"stat", "cp/a"}} {
			out := succeeded(t, c.kvctl(t, args...)).stdout
			require.Contains(t, out, source.Modified)
			require.Contains(t, out, source.ETag)
		}

		succeeded(t, c.kvctl(t, "cp", "cp/a", "cp/b", "--content-type", "c/d"))
		copied := c.stat(t, "cp/b")
		require.Equal(t, []any{source.ETag, "c/d", source.Metadata}, []any{copied.ETag, copied.ContentType, copied.Metadata})

		c.kvctl(t, "mv", "cp/a", "cp/b", "--if-absent").failed(t, 4, "conflict")
		c.kvctl(t, "mv", "cp/a", "cp/c", "--if-source-version", "1").failed(t, 4, "source")
		c.kvctl(t, "mv", "cp/a", "cp/a").failed(t, 2, "same key")
		succeeded(t, c.kvctl(t, "mv", "cp/a", "cp/c"))
		c.kvctl(t, "mv", "cp/a", "cp/c").failed(t, 3, "not found")
		moved := c.stat(t, "cp/c")
		moved.Version = source.Version
		require.Equal(t, source, moved)
		require.True(t, value == c.kvctl(t, "get", "cp/c").stdout)
	}
	c.kvctl(t, "put", "cp/a", "v", "--metadata", "k").failed(t, 2, "NAME=VALUE")
}

func TestCopyAndMovePrefix(t *testing.T) {
	c := sharedNodes(t)
	sdk := c.dial(t, nil)
	files := map[string]string{"1": "one", "d/2": "", "composed": noise(2<<20 + 1)}
	c.job(t, 0, nil, "load", writeTree(t, tempDir(t), files), "--prefix", "mv/a/")
	_, err := sdk.Append(t.Context(), []byte("mv/a/composed"), []byte("tail"))
	require.NoError(t, err)
	files["composed"] += "tail"
	require.Empty(t, c.stat(t, "mv/a/composed").Digest)

	require.Equal(t, jobCounts{Done: 3}, c.job(t, 0, nil, "cp", "--prefix", "mv/a/", "mv/b/", "--if-absent"))
	require.Equal(t, jobCounts{Unchanged: 3}, c.job(t, 0, nil, "cp", "--prefix", "mv/a/", "mv/b/", "--if-absent"))
	c.kvctl(t, "mv", "--prefix", "mv/b/", "mv/b/old/").failed(t, 2, "overlap")
	c.kvctl(t, "mv", "--prefix", "mv/b/d/", "mv/b/").failed(t, 2, "overlap")

	// One destination belongs to another writer, and one is from a move that was killed halfway.
	succeeded(t, c.kvctl(t, "put", "mv/c/1", "other"))
	half, err := sdk.Stat(t.Context(), []byte("mv/b/composed"))
	require.NoError(t, err)
	_, err = sdk.Copy(t.Context(), []byte("mv/b/composed"), []byte("mv/c/composed"), core.ModTime(half.ModTime))
	require.NoError(t, err)
	require.Equal(t, jobCounts{Done: 2, Failed: 1}, c.job(t, 4, nil, "mv", "--prefix", "mv/b/", "mv/c/", "--if-absent"))
	require.Equal(t, jobCounts{Done: 1}, c.job(t, 0, nil, "mv", "--prefix", "mv/b/", "mv/c/"))
	require.Equal(t, jobCounts{}, c.job(t, 3, nil, "mv", "--prefix", "mv/b/", "mv/c/"))

	// Without a digest, dump cannot recognize a file, but load compares the bytes.
	dir := tempDir(t)
	require.Equal(t, jobCounts{Done: 3}, c.job(t, 0, nil, "dump", "mv/c/", dir))
	writeTree(t, dir, map[string]string{"composed": noise(2<<20+1) + "fail"})
	require.Equal(t, jobCounts{Done: 1, Unchanged: 2}, c.job(t, 0, nil, "dump", "mv/c/", dir))
	requireTree(t, dir, files)
	require.Equal(t, jobCounts{Unchanged: 3}, c.job(t, 0, nil, "load", dir, "--prefix", "mv/c/"))
}

// attributed maps keys to the descriptions of their values.
type attributed map[string]kvd.Info

// writeAttributed stores a value with attributes in each of the forms that a node has for one: in
// the engine's tables, in the value log, as chunks, and as extents of several blobs.
func writeAttributed(t *testing.T, c *core.Client) attributed {
	all := attributed{}
	for key, size := range map[string]int{"small": 10, "medium": 100 << 10, "chunked": 2 << 20, "composed": 2<<20 + 1} {
		key = "attributes/" + key
		metadata := core.Metadata(map[string]string{"key": key})
		_, err := c.Put(t.Context(), []byte(key), []byte(noise(size)), core.ContentType("a/b"), metadata)
		require.NoError(t, err)
		if key == "attributes/composed" {
			// An append drops the metadata unless it sets the metadata again.
			_, err = c.Append(t.Context(), []byte(key), []byte("tail"), metadata)
			require.NoError(t, err)
		}
		all[key], err = c.Stat(t.Context(), []byte(key))
		require.NoError(t, err)
		require.Equal(t, key, all[key].Metadata["key"])
	}
	return all
}

func (all attributed) check(t *testing.T, c *core.Client) {
	t.Helper()
	portable := func(info kvd.Info) []any {
		return []any{info.Size, info.ModTime, info.ETag, info.ContentType, info.Metadata}
	}
	for range 2 { // the first Open loads a value into memory, and the second reads it there
		for key, want := range all {
			got, err := c.Stat(t.Context(), []byte(key))
			require.NoError(t, err)
			require.Equal(t, portable(want), portable(got), key)
			r, err := c.Open(t.Context(), []byte(key))
			require.NoError(t, err)
			require.Equal(t, got, r.Info(), key)
			require.NoError(t, r.Close())
		}
	}
	listed := 0
	for it, err := range c.List(t.Context(), []byte("attributes/"), core.KeysOnly()) {
		require.NoError(t, err)
		want := all[string(it.Key)]
		require.Equal(t, []any{want.Size, want.ModTime, want.ETag}, []any{it.Size, it.ModTime, it.ETag})
		listed++
	}
	require.Equal(t, len(all), listed)
}

func TestAttributesSurvive(t *testing.T) {
	testutil.Slow(t)
	c := newCluster(t, devcluster.Config{})
	all := writeAttributed(t, c.dial(t, nil))

	require.NoError(t, c.Kill())
	c.restartAll(t)
	all.check(t, c.dial(t, nil))

	// A node without data receives snapshots.
	require.NoError(t, errors.Join(c.Node(1).Kill(), os.RemoveAll(c.Node(1).DataDir)))
	c.restart(t, 1)
	awaitVoters(t, c, 3, 1)
	c.setLeader(t, 4)
	all.check(t, c.dial(t, overTransport("tcp")))

	// The second backup holds an ETag that the first restore carried over.
	for range 2 {
		file := filepath.Join(tempDir(t), "backup")
		succeeded(t, c.kvctl(t, "backup", file))
		c = newCluster(t, devcluster.Config{Nodes: 1, Shards: 3})
		succeeded(t, c.kvctl(t, "restore", file))
		all.check(t, c.dial(t, nil))
		var again restoreJSON
		decode(t, c.kvctl(t, "-o", "json", "restore", "--continue", file), &again)
		require.EqualValues(t, len(all), again.Same)
	}
}
