package dirstore

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// tree returns an origin with files that contain their own keys.
func tree(t *testing.T, keys ...string) (*origin.Origin, string) {
	dir := filepath.Join(t.TempDir(), "origin")
	for _, key := range keys {
		name := filepath.Join(dir, key)
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
		require.NoError(t, os.WriteFile(name, []byte(key), 0o600))
	}
	return open(t, New(dir), ""), dir
}

// open returns the origin at a path in the store.
func open(t *testing.T, store origin.Store, path string) *origin.Origin {
	o, err := origin.Open([]origin.Store{store}, store.URL+path, origin.NewMemory(1<<20))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}

func allocate(size int) []byte { return make([]byte, size) }

// listKeys returns the keys that the origin lists. Keys of unreadable entries are prefixed with "!".
func listKeys(t *testing.T, o *origin.Origin, prefix, after string) []string {
	keys := []string{}
	for obj, err := range o.List(t.Context(), prefix, after) {
		require.NoError(t, err)
		if obj.Err != nil {
			require.ErrorIs(t, obj.Err, origin.ErrInvalidKey)
			obj.Key = "!" + obj.Key
		} else {
			require.NoError(t, o.ReadAt(t.Context(), obj, make([]byte, obj.Size), 0))
		}
		keys = append(keys, obj.Key)
	}
	return keys
}

func TestDirList(t *testing.T) {
	keys := []string{"a-/x", "a.txt", "a/b/c", "a/b0", "a/c", "a0", "b"}
	o, _ := tree(t, keys...)
	for _, prefix := range []string{"", "a", "a/", "a/b", "a/b/c", "b/", "none/"} {
		for _, after := range append([]string{"", "a", "a/", "a/b"}, keys...) {
			want := slices.DeleteFunc(slices.Clone(keys), func(k string) bool {
				return k <= after || !strings.HasPrefix(k, prefix)
			})
			require.Equal(t, want, listKeys(t, o, prefix, after), "prefix %q, after %q", prefix, after)
		}
	}
}

func TestDirListDirAndReadFirst(t *testing.T) {
	o, dir := tree(t, "a.txt", "a/b/c", "a/d", "b")
	require.NoError(t, os.Symlink("..", filepath.Join(dir, "a/cycle")))
	require.Equal(t, []string{"a/b/c", "!a/cycle", "a/d"}, listKeys(t, o, "a/", ""))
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
		obj, data, err := o.ReadFirst(t.Context(), "a.txt", n, allocate)
		require.NoError(t, err)
		require.Equal(t, want, obj)
		require.Equal(t, first, string(data))
	}
	_, _, err = o.ReadFirst(t.Context(), "a", 1, allocate)
	require.ErrorIs(t, err, origin.ErrNotFound)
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
		"!absolute", "!alias/cycle", "alias/file", "!d/cycle", "d/file", "!dangling", "!escape", "!fifo", "inside",
		"!inside-dir/cycle", "inside-dir/file", "link", "!loop", "!tab\t", "!up",
	}, listKeys(t, o, "", ""))
	var err error
	for _, err = range o.List(t.Context(), "up/", "") {
	}
	require.ErrorIs(t, err, origin.ErrInvalidKey)
	for want, keys := range map[error][]string{
		origin.ErrInvalidKey: {"../secret", "escape", "up/secret", "absolute", "loop"},
		origin.ErrNotFound:   {"fifo", "d", "dangling", "d/file/x"},
	} {
		for _, key := range keys {
			_, err := o.Stat(t.Context(), key)
			require.ErrorIs(t, err, want, key)
			err = o.ReadAt(t.Context(), origin.Object{Key: key, Size: 1}, make([]byte, 1), 0)
			forRead := map[error]error{origin.ErrInvalidKey: origin.ErrInvalidKey, origin.ErrNotFound: origin.ErrChanged}
			require.ErrorIs(t, err, forRead[want], key)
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

	require.NoError(t, os.Chtimes(dir+"/new", obj.ModTime, obj.ModTime.Add(time.Nanosecond)))
	require.NoError(t, os.Rename(dir+"/new", dir+"/old"))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), origin.ErrChanged)
	require.NoError(t, os.Remove(dir+"/old"))
	require.ErrorIs(t, o.ReadAt(t.Context(), obj, p, 0), origin.ErrChanged)
}

// A directory that lacks its file system must not look like an empty one, or a listing would drop the dataset.
func TestDirNotMounted(t *testing.T) {
	for name, leavesMountPoint := range map[string]bool{"empty": true, "missing": false} {
		t.Run(name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				o, dir := tree(t, "key")
				obj, err := o.Stat(t.Context(), "key")
				require.NoError(t, err)
				require.NoError(t, os.Rename(dir, dir+".away"))
				if leavesMountPoint {
					require.NoError(t, os.Mkdir(dir, 0o700))
				}
				unused := open(t, New(dir), "")
				for o, want := range map[*origin.Origin]error{o: origin.ErrUnavailable, unused: origin.ErrMisconfigured} {
					require.ErrorIs(t, o.ReadAt(t.Context(), obj, make([]byte, 1), 0), want)
					_, err = o.Stat(t.Context(), "key")
					require.ErrorIs(t, err, want)
					for _, err = range o.ListDir(t.Context(), "sub/", "") {
					}
					require.ErrorIs(t, err, want)
				}
				require.ErrorContains(t, o.Fault().Err, "mount it")

				require.NoError(t, os.RemoveAll(dir))
				require.NoError(t, os.Rename(dir+".away", dir))
				time.Sleep(10 * time.Second) // until the monitor has probed
				require.Equal(t, []string{"key"}, listKeys(t, o, "", ""))
			})
		})
	}
}

func TestFileErrors(t *testing.T) {
	var classifier origin.Classifier
	require.NoError(t, classifier.Classify(nil))
	for _, test := range []struct {
		errno        unix.Errno
		file, origin error // the class if one file, or the origin's directory, has the error
	}{
		{errno: unix.ENOENT, file: origin.ErrNotFound, origin: origin.ErrUnavailable},
		{errno: unix.ENOTDIR, file: origin.ErrNotFound, origin: origin.ErrUnavailable},
		{errno: unix.EACCES, file: origin.ErrDenied, origin: origin.ErrUnavailable},
		{errno: unix.EPERM, file: origin.ErrDenied, origin: origin.ErrUnavailable},
		{errno: unix.EIO, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
		{errno: unix.ESTALE, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
		{errno: unix.ENOTCONN, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
		{errno: unix.ETIMEDOUT, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
		{errno: unix.EMFILE, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
		{errno: unix.ENOMEM, file: origin.ErrUnavailable, origin: origin.ErrUnavailable},
	} {
		err := classifyFileError(&fs.PathError{Err: test.errno})
		require.ErrorIs(t, classifier.Classify(err), test.file, test.errno)
		require.ErrorIs(t, classifier.Classify(rootError("/data", err)), test.origin, test.errno)
	}
}

func TestMountThatReturnsDuringACall(t *testing.T) {
	_, dir := tree(t, "a")
	require.NoError(t, os.Rename(dir, dir+"-data"))
	require.NoError(t, os.Mkdir(dir, 0o700))
	driver := driverOf(t, New(dir), "")
	mountPoint, err := driver.openRoot()
	require.NoError(t, err)
	defer mountPoint.Close()

	require.NoError(t, os.Rename(dir, dir+"-covered"))
	require.NoError(t, os.Rename(dir+"-data", dir))
	require.ErrorIs(t, driver.checkMounted(mountPoint), origin.ErrMisconfigured)
}

func TestDirStore(t *testing.T) {
	_, dir := tree(t, "a/b/key", "a/other", "../secret/key")
	for name, target := range map[string]string{
		"out": "../secret", "in": filepath.Join(
			dir, "a/b",
		), "a/b/sibling": "../other", "a/b/absolute": filepath.Join(dir, "a/b/key"),
	} {
		require.NoError(t, os.Symlink(target, filepath.Join(dir, name)))
	}
	require.NoError(t, os.Mkdir(filepath.Join(dir, "empty"), 0o700))
	require.NoError(t, unix.Mkfifo(filepath.Join(dir, "fifo"), 0o600))
	store := New(dir)
	for _, name := range []string{"a/b", "a/b/"} {
		o := open(t, store, name)
		require.NoError(t, o.Check(t.Context()))
		require.Equal(t,
			[]string{"absolute", "key", "!sibling"}, listKeys(t, o, "", ""), "a link cannot reach another origin")
		_, err := o.Stat(t.Context(), "sibling")
		require.ErrorIs(t, err, origin.ErrInvalidKey)
	}
	require.NoError(t, open(t, store, "empty").Check(t.Context()))
	for _, name := range []string{"typo", "in", "out", "a/other", "fifo"} {
		o := open(t, store, name)
		require.ErrorIs(t, o.Check(t.Context()), origin.ErrMisconfigured, name)
		_, err := o.Stat(t.Context(), "key")
		require.ErrorIs(t, err, origin.ErrMisconfigured, name)
	}
	for _, name := range []string{store.URL + "../secret/", store.URL + "a//b/", "", "/etc", "file:///etc/", "s3://b/"} {
		_, err := origin.Open([]origin.Store{store}, name, origin.NewMemory(0))
		require.ErrorIs(t, err, origin.ErrMisconfigured, name)
	}
}

// Copies stand in for two nodes' mounts of the same data: inodes and ctimes differ.
func TestDirVersionsAcrossMounts(t *testing.T) {
	_, first := tree(t, "key")
	_, second := tree(t, "key")
	for _, dir := range []string{first, second} {
		require.NoError(t, os.Chtimes(dir+"/key", time.Unix(1, 2), time.Unix(1, 2)))
	}
	for newStore, want := range map[*func(string) origin.Store]error{
		new(New): nil, new(NewStrict): origin.ErrChanged,
	} {
		obj, err := open(t, (*newStore)(first), "").Stat(t.Context(), "key")
		require.NoError(t, err)
		require.ErrorIs(t, open(t, (*newStore)(second), "").ReadAt(t.Context(), obj, make([]byte, 3), 0), want)
	}
}

func TestDirLargeFileAndListing(t *testing.T) {
	var keys []string
	for i := range dirPageSize + 1 {
		keys = append(keys, fmt.Sprintf("%d/%04d", i/600, i))
	}
	o, dir := tree(t, keys...)
	require.Equal(t, keys, listKeys(t, o, "", ""))

	data := bytes.Repeat([]byte("1234567"), 400_000)
	require.NoError(t, os.WriteFile(dir+"/large", data, 0o600))
	obj, got, err := o.ReadFirst(t.Context(), "large", 4<<20, allocate)
	require.NoError(t, err)
	require.True(t, bytes.Equal(data, got))
	require.NoError(t, o.ReadAt(t.Context(), obj, got[:2<<20], 5))
	require.True(t, bytes.Equal(data[5:][:2<<20], got[:2<<20]))

	// The file system disappears between two pages.
	testutil.Bubble(t, func(t *testing.T) {
		for obj, err = range open(t, New(dir), "").Scan(t.Context(), "", false) {
			if obj.Key == keys[0] {
				require.NoError(t, os.Rename(dir, dir+".away"))
				require.NoError(t, os.Mkdir(dir, 0o700))
			}
		}
		require.ErrorIs(t, err, origin.ErrUnavailable)
	})
}

func TestFileCallsAreAbandonedAndBounded(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		d := &dirDriver{calls: make(chan struct{}, 2)}
		hung := make(chan struct{})
		defer close(hung)
		var started atomic.Int64
		for range 3 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := call(ctx, d, func() (int, error) {
				started.Add(1)
				<-hung
				return 1, nil
			})
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded)
		}
		require.EqualValues(t, 2, started.Load())
	})
}

// driverOf returns a new driver for the origin at a path in the store.
func driverOf(t *testing.T, store origin.Store, path string) *dirDriver {
	d, err := store.Open(path)
	require.NoError(t, err)
	return d.(*dirDriver)
}

func wrapDriver(t *testing.T, d *dirDriver) *origin.Origin {
	driver := func(string) (origin.Driver, error) { return d, nil }
	return open(t, origin.Store{URL: origin.DirURL(d.dir()), Open: driver}, "")
}
