package origin

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/test/testutil"
)

// tree returns an origin with files that contain their own keys.
func tree(t *testing.T, keys ...string) (*Origin, string) {
	dir := filepath.Join(t.TempDir(), "origin")
	for _, key := range keys {
		name := filepath.Join(dir, key)
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
		require.NoError(t, os.WriteFile(name, []byte(key), 0o600))
	}
	d, err := OpenDir(dir)
	require.NoError(t, err)
	return New("test", d), dir
}

// list returns the keys that the origin lists. Keys of unreadable entries are prefixed with "!".
func list(t *testing.T, o *Origin, prefix, after string) []string {
	keys := []string{}
	for obj, err := range o.List(t.Context(), prefix, after) {
		require.NoError(t, err)
		if obj.Err != nil {
			require.ErrorIs(t, obj.Err, ErrInvalidKey)
			obj.Key = "!" + obj.Key
		} else {
			require.NoError(t, o.ReadAt(t.Context(), obj, make([]byte, obj.Size), 0))
		}
		keys = append(keys, obj.Key)
	}
	return keys
}

func TestCheckKey(t *testing.T) {
	for _, key := range []string{"a", "a/b.c", ".a", "a..b/ü +%2e", `a\b`} {
		require.NoError(t, CheckKey(key))
	}
	for _, key := range []string{"", ".", "..", "/a", "a/", "a//b", "a/./b", "a/../b", `..\a`, "a\x00", "\xff", strings.Repeat("a", 1<<16)} {
		require.ErrorIs(t, CheckKey(key), ErrInvalidKey, "%q", key)
	}
}

func TestDirList(t *testing.T) {
	keys := []string{"a-/x", "a.txt", "a/b/c", "a/b0", "a/c", "a0", "b"}
	o, _ := tree(t, keys...)
	for _, prefix := range []string{"", "a", "a/", "a/b", "a/b/c", "b/", "none/"} {
		for _, after := range append([]string{"", "a", "a/", "a/b"}, keys...) {
			want := slices.DeleteFunc(slices.Clone(keys), func(k string) bool { return k <= after || !strings.HasPrefix(k, prefix) })
			require.Equal(t, want, list(t, o, prefix, after), "prefix %q, after %q", prefix, after)
		}
	}
}

func TestDirListDirAndReadFirst(t *testing.T) {
	o, dir := tree(t, "a.txt", "a/b/c", "a/d", "b")
	require.NoError(t, os.Symlink("..", filepath.Join(dir, "a/cycle")))
	require.Equal(t, []string{"a/b/c", "a/d"}, list(t, o, "a/", ""))
	var keys []string
	for obj, err := range o.ListDir(t.Context(), "a", "") {
		require.NoError(t, err)
		require.Equal(t, obj.Key == "a/", obj.IsDir)
		keys = append(keys, obj.Key)
	}
	require.Equal(t, []string{"a.txt", "a/"}, keys)

	want, err := o.Stat(t.Context(), "a.txt")
	require.NoError(t, err)
	for n, first := range map[int]string{2: "a.", 9: "a.txt"} {
		obj, data, err := o.ReadFirst(t.Context(), "a.txt", n)
		require.NoError(t, err)
		require.Equal(t, want, obj)
		require.Equal(t, first, string(data))
	}
	_, _, err = o.ReadFirst(t.Context(), "a", 1)
	require.ErrorIs(t, err, ErrNotFound)
}

func TestDirConfinement(t *testing.T) {
	o, dir := tree(t, "d/file", "../secret", "tab\t")
	for name, target := range map[string]string{
		"link": "d/file", "alias": "d", "d/cycle": "..", "loop": "loop", "dangling": "none",
		"escape": "../secret", "up": "..", "absolute": filepath.Join(dir, "../secret"),
		"inside": filepath.Join(dir, "d/file"), "inside-dir": filepath.Join(dir, "d"),
	} {
		require.NoError(t, os.Symlink(target, filepath.Join(dir, name)))
	}
	require.NoError(t, unix.Mkfifo(filepath.Join(dir, "fifo"), 0o600))
	require.Equal(t, []string{
		"!absolute", "alias/file", "d/file", "!escape", "inside", "inside-dir/file", "link", "!loop", "!tab\t", "!up",
	}, list(t, o, "", ""))
	var err error
	for _, err = range o.List(t.Context(), "up/", "") {
	}
	require.ErrorIs(t, err, ErrInvalidKey)
	for want, keys := range map[error][]string{
		ErrInvalidKey: {"../secret", "escape", "up/secret", "absolute", "loop"},
		ErrNotFound:   {"fifo", "d", "dangling", "d/file/x"},
	} {
		for _, key := range keys {
			_, err := o.Stat(t.Context(), key)
			require.ErrorIs(t, err, want, key)
			err = o.ReadAt(t.Context(), Object{Key: key, Size: 1}, make([]byte, 1), 0)
			require.ErrorIs(t, err, map[error]error{ErrInvalidKey: ErrInvalidKey, ErrNotFound: ErrChanged}[want], key)
		}
	}
}

func TestDirVersions(t *testing.T) {
	o, dir := tree(t, "old", "new", "other")
	obj, err := o.Stat(t.Context(), "old")
	require.NoError(t, err)
	p := make([]byte, 2)
	require.NoError(t, o.ReadAt(t.Context(), obj, p, 1))
	require.Equal(t, "ld", string(p))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 2), fs.ErrInvalid)

	require.NoError(t, os.Chtimes(dir+"/new", obj.ModTime, obj.ModTime))
	require.NoError(t, os.Rename(dir+"/new", dir+"/old"))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), ErrChanged)
	require.NoError(t, os.Remove(dir+"/old"))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), ErrChanged)

	// A missing directory must not look like an empty one, or a refresh would drop the dataset.
	require.NoError(t, os.Remove(dir+"/other"))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), ErrMisconfigured, "an empty mount point")
	require.NoError(t, os.Remove(dir))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), ErrMisconfigured)
	for _, err = range o.List(t.Context(), "", "") {
	}
	require.ErrorIs(t, err, ErrMisconfigured)
}

// flaky is a Driver that fails a given number of Stat calls.
type flaky struct {
	Driver
	failures int
}

func (f *flaky) Stat(ctx context.Context, key string) (Object, error) {
	if f.failures--; f.failures >= 0 {
		return Object{}, ErrUnavailable
	}
	return f.Driver.Stat(ctx, key)
}

func TestRetry(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		o, _ := tree(t, "a")
		f := &flaky{Driver: o.driver}
		o.driver = f
		stat := func(failures int, timeout time.Duration) error {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			f.failures = failures
			_, err := o.Stat(ctx, "a")
			return err
		}
		require.NoError(t, stat(maxRetries, time.Hour))
		require.ErrorIs(t, stat(maxRetries+1, time.Hour), ErrUnavailable)
		require.ErrorIs(t, stat(1, time.Millisecond), context.DeadlineExceeded)
	})
}
