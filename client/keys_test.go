package client_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/kvdtest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func newCluster(t *testing.T, dirs ...string) *kvdtest.Cluster {
	cluster := kvdtest.NewCluster(dirs...)
	t.Cleanup(cluster.Close)
	return cluster
}

func dialURL(t *testing.T, cluster *kvdtest.Cluster, dir string, writable bool) *client.Client {
	cfg := cluster.Config()
	cfg.Namespace = "file://" + dir
	cfg.Writable = writable
	return dial(t, cfg)
}

// store puts each key as its own value.
func store(t *testing.T, c *client.Client, keys ...string) {
	var items []client.Item
	for _, key := range keys {
		items = append(items, client.Item{Key: []byte(key), Value: []byte(key)})
	}
	for i, r := range c.PutMany(t.Context(), items) {
		require.NoError(t, r.Err)
		require.Equal(t, keys[i], string(r.Key))
		require.NotZero(t, r.Version)
	}
}

func listKeys(t *testing.T, c *client.Client, prefix string, opts ...client.ListOption) (keys []string) {
	for _, item := range list(t, c, prefix, opts...) {
		keys = append(keys, string(item.Key))
	}
	return keys
}

// eachKind calls test with a client of each kind of namespace, in which each key is its own value.
func eachKind(t *testing.T, keys []string, test func(*testing.T, *client.Client)) {
	root := t.TempDir()
	for _, key := range keys {
		file := filepath.Join(root, "data", key)
		require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o700))
		require.NoError(t, os.WriteFile(file, []byte(key), 0o600))
	}
	cluster := newCluster(t, root)
	store(t, cluster.Client(), keys...)
	t.Run("stored", func(t *testing.T) { test(t, cluster.Client()) })

	live := dialURL(t, cluster, root+"/data", false)
	t.Run("live", func(t *testing.T) { test(t, live) })

	revision, err := live.At(t.Context(), "")
	require.NoError(t, err)
	t.Run("revision", func(t *testing.T) { test(t, revision) })

	writer := dialURL(t, cluster, root+"/written", true)
	store(t, writer, keys...)
	require.NoError(t, writer.Flush(t.Context(), nil, nil))
	t.Run("written", func(t *testing.T) { test(t, writer) })
}

// checkScans compares random scans with what they should select among keys. Bounds are made of the given letters.
func checkScans(t *testing.T, c *client.Client, keys, letters []string) {
	random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	word := func() (s string) {
		if random.IntN(3) == 0 {
			return keys[random.IntN(len(keys))]
		}
		for range random.IntN(4) {
			s += letters[random.IntN(len(letters))]
		}
		return s
	}
	for range 150 {
		start, end := word(), word()
		limit := random.IntN(4)
		prefix := []string{"", "", "a", "a/"}[random.IntN(4)]
		delimiter := []string{"", "/"}[random.IntN(2)]
		var want []string
		for _, key := range slices.Sorted(slices.Values(keys)) {
			rest, hasPrefix := strings.CutPrefix(key, prefix)
			if dir, _, nested := strings.Cut(rest, "/"); nested && delimiter != "" {
				key = prefix + dir + "/"
			}
			within := hasPrefix && key >= start && (end == "" || key < end)
			if within && !slices.Contains(want, key) && (limit == 0 || len(want) < limit) {
				want = append(want, key)
			}
		}
		got := listKeys(t, c, prefix, client.StartAt([]byte(start)), client.EndBefore([]byte(end)),
			client.Delimiter([]byte(delimiter)), client.Limit(limit))
		require.Equal(t, want, got, "prefix %q, [%q, %q), delimiter %q, limit %d", prefix, start, end, delimiter, limit)
	}
}

func TestScans(t *testing.T) {
	t.Parallel()
	keys := []string{"0", "a b", "a.", "a/0", "a/a/a", "a/a0", "a/é", "a0", "aé/b", "a\U0010ffffa", "b", "é"}
	eachKind(t, keys, func(t *testing.T, c *client.Client) {
		checkScans(t, c, keys, []string{"a", "a", "b", "/", ".", "0", " ", "é"})
	})
}

func TestScansOfBinaryKeys(t *testing.T) {
	t.Parallel()
	longest := "a" + strings.Repeat("\xff", client.MaxKeySize-1)
	keys := []string{"\x00", "\x00\x00", "\x01", "a", "a\x00", "a\xfe\xff", "a\xff", longest, "b", "b\x00\x01", "\xff"}
	c := newCluster(t).Client()
	store(t, c, keys...)
	checkScans(t, c, keys, []string{"\x00", "\x01", "a", "b", "\xff"})
}

func TestDeletePrefix(t *testing.T) {
	t.Parallel()
	eachKind(t, []string{"a/1", "a/b/2", "a0", "b"}, func(t *testing.T, c *client.Client) {
		_, err := c.DeletePrefix(t.Context(), nil)
		require.ErrorIs(t, err, client.ErrInvalid)
		deleted, err := c.DeletePrefix(t.Context(), []byte("a/"))
		if !c.Writable() {
			require.ErrorIs(t, err, client.ErrInvalid)
			return
		}
		require.NoError(t, err)
		require.EqualValues(t, 2, deleted)
		require.Equal(t, []string{"a0", "b"}, listKeys(t, c, ""))
	})
}

func TestDeletePrefixOfSeveralBatches(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	c := newCluster(t).Client()
	keys := make([]string, 5000)
	for i := range keys {
		keys[i] = fmt.Sprint("a/", i)
	}
	store(t, c, keys...)
	deleted, err := c.DeletePrefix(t.Context(), []byte("a/"))
	require.NoError(t, err)
	require.EqualValues(t, len(keys), deleted)
	require.Empty(t, listKeys(t, c, ""))
}

func TestFS(t *testing.T) {
	t.Parallel()
	keys := []string{"a.txt", "a/b", "a/c/d", "a0", "e/f/g"} // "a.txt" is before "a/", but after "a"
	eachKind(t, keys, func(t *testing.T, c *client.Client) {
		fsys := c.FS(t.Context())
		require.NoError(t, fstest.TestFS(fsys, keys...))
		data, err := fs.ReadFile(fsys, "a/c/d")
		require.NoError(t, err)
		require.Equal(t, "a/c/d", string(data))
		info, err := fs.Stat(fsys, "a/c/d")
		require.NoError(t, err)
		require.Equal(t, stat(t, c, "a/c/d").Version, info.Sys().(client.Info).Version)
		_, err = fs.ReadDir(fsys, "a/b")
		require.ErrorIs(t, err, syscall.ENOTDIR)
		_, err = fs.ReadFile(fsys, "a/c")
		require.ErrorIs(t, err, syscall.EISDIR)
		for _, name := range []string{"x", "a/x", "e/f/g/h"} {
			_, openErr := fsys.Open(name)
			_, statErr := fs.Stat(fsys, name)
			_, readErr := fs.ReadDir(fsys, name)
			for _, err := range []error{openErr, statErr, readErr} {
				require.True(t, os.IsNotExist(err), "%s: %v", name, err)
			}
		}
	})
}

func TestFSOfARevisionOfAPrefix(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	files := fstest.MapFS{"train/a": {}, "train/b/c": {}, "test/a": {}}
	require.NoError(t, os.CopyFS(root, files))
	live := dialURL(t, newCluster(t, root), root, false)
	view, err := live.At(t.Context(), "", client.ForPrefix([]byte("train/")))
	require.NoError(t, err)
	fsys := view.FS(t.Context())

	train, err := fs.Sub(fsys, "train")
	require.NoError(t, err)
	require.NoError(t, fstest.TestFS(train, "a", "b/c"))
	for _, name := range []string{"test", "test/a"} {
		_, err = fsys.Open(name)
		require.ErrorIs(t, err, client.ErrNotListed, name)
	}
}

func TestFSReportsKeysThatCannotBeFiles(t *testing.T) {
	t.Parallel()
	c := newCluster(t).Client()
	require.NoError(t, fstest.TestFS(c.FS(t.Context())), "an empty namespace")
	store(t, c, "both/a", "both/a/b", "dots/../a", "empty//a", "empty/b", "slash/", "utf8/\xff")
	_, err := c.Put(t.Context(), []byte("marker/"), nil)
	require.NoError(t, err)

	var files, failed []string
	require.NoError(t, fs.WalkDir(c.FS(t.Context()), ".", func(name string, entry fs.DirEntry, err error) error {
		if errors.Is(err, client.ErrInvalid) {
			failed = append(failed, name)
			return nil
		}
		if !entry.IsDir() {
			files = append(files, name)
		}
		return err
	}))
	require.Equal(t, []string{"both/a", "empty/b"}, files)
	require.Equal(t, []string{"both", "dots", "empty", "slash", "utf8"}, failed)
}

func TestGlobReportsFailures(t *testing.T) {
	t.Parallel()
	c := newCluster(t).Client()
	store(t, c, "a/b", "file")
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	for pattern, want := range map[string][]string{"*/*": {"a/b"}, "file": {"file"}, "x": nil, "x/*": nil} {
		matches, err := fs.Glob(c.FS(t.Context()), pattern)
		require.NoError(t, err, pattern)
		require.Equal(t, want, matches, pattern)
		_, err = fs.Glob(c.FS(ended), pattern)
		require.ErrorIs(t, err, context.Canceled, pattern)
	}
	store(t, c, "/x")
	_, err := fs.Glob(c.FS(t.Context()), "*")
	require.ErrorIs(t, err, client.ErrInvalid)
}

func TestResultsOfReads(t *testing.T) {
	t.Parallel()
	c := newCluster(t).Client()
	store(t, c, "a", "longer")
	item, err := c.Get(t.Context(), []byte("a"))
	require.NoError(t, err)
	info, err := c.Stat(t.Context(), []byte("a"))
	require.NoError(t, err)
	want := client.Item{Key: []byte("a"), Value: []byte("a"), Info: client.Info{Version: info.Version, Size: 1}}
	require.Equal(t, want, item)

	results := c.GetMany(t.Context(), client.Items([]byte("a"), []byte("longer")), make([]byte, 2))
	require.Equal(t, client.Result{Item: want}, results[0])
	require.ErrorIs(t, results[1].Err, client.ErrTooSmall)
	require.EqualValues(t, len("longer"), results[1].Size)

	part := c.GetRanges(t.Context(), []client.Range{{Key: []byte("longer"), Offset: 1, Length: 2}}, nil)[0]
	require.NoError(t, part.Err)
	require.Equal(t, "longer=on", fmt.Sprintf("%s=%s", part.Key, part.Value))
}
