package filesystem

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestBehavesLikeALocalDirectory makes the same random calls on a mount and in a local directory.
func TestBehavesLikeALocalDirectory(t *testing.T) {
	const callsPerRound = 50
	forEachWritable(t, func(t *testing.T, s *source) {
		rounds := 20
		switch {
		case testutil.Brief() && s.client.WritesBack():
			rounds = 1 // Each lookup takes several requests to the bucket.
		case testutil.Brief():
			rounds = 6
		}
		c := &comparison{t: t, random: rand.New(rand.NewPCG(testutil.Seed(t), 0)), m: s.mount(), dir: t.TempDir()}
		otherHost := s.mount()
		for range rounds {
			for range callsPerRound {
				c.step()
			}
			require.Equal(t, c.walkLocal(), c.m.walk(), "programs on one mount share uncommitted changes")
			for len(c.files) > 0 {
				c.close(c.files[0])
			}
			require.Equal(t, c.walkLocal(), otherHost.walk())
			c.m.requireNothingOpen()
		}
	})
}

type comparison struct {
	t      *testing.T
	random *rand.Rand
	m      *mount
	dir    string
	files  []filePair
}

// A filePair is a file that is open on both sides.
type filePair struct {
	mounted *descriptor
	local   *os.File
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

// There are few names, so that calls meet. Files and directories have different ones, because it is the
// kernel that rejects a call on the wrong type.
func (c *comparison) someDir() string { return pick(c.random, "a", "b", "a/c", "b/c") }
func (c *comparison) someFile() string {
	return filepath.Join(pick(c.random, ".", c.someDir()), pick(c.random, "f", "g"))
}

// someOffset is small enough for a failure to be readable. TestRandomChangesToALargeFile has large ones.
func (c *comparison) someOffset() int {
	const limit = 30
	return pick(c.random, 0, c.random.IntN(limit))
}

func (c *comparison) local(name string) string { return filepath.Join(c.dir, name) }

func (c *comparison) step() {
	if len(c.files) > 0 && pick(c.random, true, false) {
		call := pick(c.random, c.write, c.write, c.seek, c.read, c.truncate, c.sync, c.close)
		call(pick(c.random, c.files...))
		return
	}
	call := pick(c.random, c.open, c.open, c.mkdir, c.remove, c.rename)
	call()
}

// compare logs a call, and checks that it had the same result on both sides.
func (c *comparison) compare(local, mounted error, call ...any) {
	c.t.Helper()
	c.t.Log(append(call, mounted)...)
	want, _ := errors.AsType[syscall.Errno](local)
	got, _ := errors.AsType[syscall.Errno](mounted)
	require.Equal(c.t, want, got, "the local result is %v", local)
}

func (c *comparison) open() {
	name := c.someFile()
	flags := os.O_RDWR | os.O_CREATE | pick(c.random, 0, os.O_TRUNC, os.O_APPEND, os.O_EXCL)
	local, localErr := os.OpenFile(c.local(name), flags, 0o600)
	mounted, err := c.m.open(name, flags)
	c.compare(localErr, err, "open", name, fmt.Sprintf("%#o", flags), mounted.handle)
	if err == nil {
		c.files = append(c.files, filePair{mounted: mounted, local: local})
	}
}

func (c *comparison) mkdir() {
	name := c.someDir()
	if err := os.Mkdir(c.local(name), 0o700); !errors.Is(err, syscall.EEXIST) {
		c.compare(err, c.m.mkdir(name), "mkdir", name)
	}
}

func (c *comparison) remove() {
	name := pick(c.random, c.someFile(), c.someDir())
	c.closeBeforeRemoval(name)
	c.compare(os.Remove(c.local(name)), c.m.remove(name), "remove", name)
}

func (c *comparison) rename() {
	someName := pick(c.random, c.someFile, c.someDir)
	from := someName()
	to := someName()
	if strings.HasPrefix(from, to) || strings.HasPrefix(to, from) {
		return // The kernel answers these itself.
	}
	c.closeBeforeRemoval(to)
	err := syscall.Rename(c.local(from), c.local(to))
	if errors.Is(err, syscall.EEXIST) {
		err = syscall.ENOTEMPTY // POSIX allows both.
	}
	c.compare(err, c.m.rename(from, to), "rename", from, to)
}

// closeBeforeRemoval closes a file that a bucket may have. A bucket does not keep a removed object for
// those who have it open.
func (c *comparison) closeBeforeRemoval(name string) {
	removed, err := os.Stat(c.local(name))
	if err != nil || !c.m.source.client.WritesBack() {
		return
	}
	for _, f := range slices.Clone(c.files) {
		info, err := f.local.Stat()
		require.NoError(c.t, err)
		if os.SameFile(info, removed) {
			c.close(f)
		}
	}
}

func (c *comparison) write(f filePair) {
	data := fmt.Sprintf("<%x>", c.random.Uint32())
	c.compare(failure(f.local.WriteString(data)), f.mounted.write(data), "write", f.mounted.handle, data)
}

func (c *comparison) seek(f filePair) {
	offset := c.someOffset()
	f.mounted.offset = offset
	c.compare(failure(f.local.Seek(int64(offset), io.SeekStart)), nil, "seek", f.mounted.handle, offset)
}

func (c *comparison) read(f filePair) {
	want, localErr := io.ReadAll(io.NewSectionReader(f.local, 0, math.MaxInt64))
	got, err := f.mounted.read()
	c.compare(localErr, err, "read", f.mounted.handle)
	require.Equal(c.t, string(want), got)
}

func (c *comparison) truncate(f filePair) {
	size := c.someOffset()
	c.compare(f.local.Truncate(int64(size)), f.mounted.truncate(size), "truncate", f.mounted.handle, size)
}

func (c *comparison) sync(f filePair) { c.compare(nil, f.mounted.sync(), "sync", f.mounted.handle) }

func (c *comparison) close(f filePair) {
	c.files = slices.DeleteFunc(c.files, func(other filePair) bool { return other == f })
	c.compare(f.local.Close(), f.mounted.close(), "close", f.mounted.handle)
}

// walkLocal is like mount.walk for the local directory.
func (c *comparison) walkLocal() contents {
	all := contents{}
	err := fs.WalkDir(os.DirFS(c.dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		if e.IsDir() {
			all[name] = isDir
			return nil
		}
		data, err := os.ReadFile(c.local(name))
		all[name] = string(data)
		return err
	})
	require.NoError(c.t, err)
	return all
}

// TestRandomChangesToALargeFile compares a file with a slice, at sizes for which writes are streamed and
// rewound, and commits share data with the previous version.
func TestRandomChangesToALargeFile(t *testing.T) {
	const (
		maxWrite = minShared + 2*mib
		maxSize  = 3 * maxWrite
		maxHole  = kib
	)
	steps := 150
	if testutil.Brief() {
		steps = 15
	}
	s := replicated(t)
	random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	pool := noise(maxWrite + mib)
	f := s.mount().mustOpen("f", updating|os.O_CREATE)
	var want []byte
	extend := func(size int) { want = append(want, make([]byte, max(0, size-len(want)))...) }
	writeAt := func(offset int) {
		size := 1 + random.IntN(pick(random, kib, 100*kib, 3*mib, maxWrite))
		data := pool[random.IntN(mib):][:size]
		extend(offset + size)
		copy(want[offset:], data)
		require.NoError(t, f.writeAt(data, offset))
	}
	anywhere := func() int { return random.IntN(len(want) + maxHole) }

	add := func() { writeAt(len(want)) }
	overwrite := func() { writeAt(anywhere()) }
	read := func() { requireSame(t, string(want), f.mustRead()) }
	truncate := func() {
		size := pick(random, 0, anywhere())
		extend(size)
		want = want[:size]
		require.NoError(t, f.truncate(size))
	}
	commit := func() {
		require.NoError(t, f.sync())
		requireSame(t, string(want), s.get("f"))
	}
	for range steps {
		step := pick(random, add, add, add, overwrite, overwrite, read, truncate, commit, commit)
		if len(want) > maxSize {
			step = truncate
		}
		step()
	}
	require.NoError(t, f.close())
	requireSame(t, string(want), s.get("f"))
}
