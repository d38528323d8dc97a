package dirstore

import (
	"errors"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// maxFuzzEntries keeps symbolic links from multiplying the paths beyond what one run can list.
const maxFuzzEntries = 10

// buildTree creates what the lines of script describe, and skips those that it cannot. A line is a
// file, a "directory/", a "FIFO|" or a "link>target", in whose target "$" stands for dir.
func buildTree(t *testing.T, dir, script string) {
	root, err := os.OpenRoot(dir) // keeps the links from leading a write elsewhere
	require.NoError(t, err)
	defer root.Close()
	lines := strings.Split(script, "\n")
	for _, line := range lines[:min(len(lines), maxFuzzEntries)] {
		name, target, isLink := strings.Cut(line, ">")
		_ = root.MkdirAll(path.Dir(name), 0o700)
		switch {
		case isLink:
			_ = root.Symlink(strings.Replace(target, "$", dir, 1), name)
		case strings.HasSuffix(name, "|"):
			_ = unix.Mkfifo(filepath.Join(dir, path.Base(name)), 0o600)
		default:
			if f, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600); err == nil {
				_, err := f.WriteString("inside")
				require.NoError(t, errors.Join(err, f.Close()))
			}
		}
	}
}

// Whatever a directory holds, the driver lists it in order, agrees with its own listing, reads
// nothing outside it, and does not take its contents for a fault of the origin.
func FuzzDir(f *testing.F) {
	f.Add("a-/x\na.txt\na/b/c\na0\nempty/", "a", "a.txt")
	f.Add("d/file\nalias>d\nd/cycle>..\nloop>loop\ndangling>none\npipe|", "alias/", "d/cycle/alias/file")
	f.Add("d/file\nescape>../secret\nup>..\nin>$/d\nout>$/../secret", "up/", "up/secret")
	f.Add("tab\t/x\n\xff\na\\..\\b\nlost+found/x", "", "../secret")
	f.Fuzz(func(t *testing.T, script, prefix, key string) {
		o, dir := tree(t, "../secret", "mounted")
		buildTree(t, dir, script)
		requireInside := func(key string) error {
			_, data, err := o.ReadFirst(t.Context(), key, 100, allocate)
			require.False(t, origin.IsFault(err), "read %q: %v", key, err)
			if err == nil && !origin.IsMarker(key) {
				require.Contains(t, []string{"inside", "mounted"}, string(data), key)
			}
			return err
		}
		list := func(prefix, after string) (keys []string, ok bool) {
			for obj, err := range o.List(t.Context(), prefix, after) {
				if err != nil {
					require.ErrorIs(t, err, origin.ErrInvalidKey)
					return nil, false
				}
				require.True(t, strings.HasPrefix(obj.Key, prefix) && obj.Key > after, "unexpected key %q", obj.Key)
				if obj.Err == nil {
					require.NoError(t, requireInside(obj.Key))
					keys = append(keys, obj.Key)
				}
			}
			require.IsIncreasing(t, keys)
			return keys, true
		}

		_ = requireInside(key) // the key need not exist
		all, ok := list("", "")
		require.True(t, ok, "no entry may keep the others from being listed")
		if part, ok := list(prefix, key); ok {
			want := slices.DeleteFunc(all, func(k string) bool { return !strings.HasPrefix(k, prefix) || k <= key })
			require.Subset(t, part, want)
		}
	})
}
