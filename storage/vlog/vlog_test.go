package vlog

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

func open(t *testing.T, fs vfs.FS) *Log {
	l, err := Open(fs, "values", 100)
	require.NoError(t, err)
	require.NoError(t, l.Restore(nil))
	return l
}

// write stores data in a new segment.
func write(t *testing.T, l *Log, data string) (p Pointer, refs Refs) {
	w := l.NewWriter()
	p, err := w.Append([]byte(data))
	require.NoError(t, err)
	require.NoError(t, w.CloseSegment())
	refs.Add(p)
	return p, refs
}

func purge(t *testing.T, l *Log) int {
	freed, err := l.Purge(func() error { return nil })
	require.NoError(t, err)
	return int(freed)
}

func TestPayloadSurvivesCrash(t *testing.T) {
	fs := memfs.New()
	p, _ := write(t, open(t, fs), "key=value")
	l := open(t, fs.CrashClone(vfs.CrashCloneCfg{}))
	got, err := l.Read([]byte("a "), p.Slice(4, []byte("value")))
	require.NoError(t, err)
	require.Equal(t, "a value", string(got))
	for _, bad := range []Pointer{p.Slice(3, []byte("value")), p.Slice(5, []byte("value")), {Segment: 2}} {
		_, err = l.Read(nil, bad)
		require.ErrorIs(t, err, ErrCorrupt)
	}
}

func TestPayloadMustBeAddressable(t *testing.T) {
	l, err := Open(vfs.NewMem(), "values", 1<<32-4)
	require.NoError(t, err)
	_, err = l.NewWriter().Append([]byte("four"))
	require.Error(t, err)
	write(t, l, "one")
}

func TestNumbersAreNotReused(t *testing.T) {
	fs := vfs.NewMem()
	first, refs := write(t, open(t, fs), "old")
	require.Equal(t, 3, purge(t, open(t, fs)))
	require.Zero(t, purge(t, open(t, fs)))
	l := open(t, fs)
	second, _ := write(t, l, "new")
	require.Greater(t, second.Segment, first.Segment)
	require.ErrorIs(t, l.Retain(refs), ErrCorrupt)
}

func TestUseBeforeRestore(t *testing.T) {
	fs := vfs.NewMem()
	l := open(t, fs)
	_, released := write(t, l, "released")
	kept, stored := write(t, l, "kept")
	maps.Copy(stored, released)

	l, err := Open(fs, "values", 100)
	require.NoError(t, err)
	hold := l.Hold()
	l.Release(released)
	require.Zero(t, purge(t, l))
	require.ErrorIs(t, l.Restore(Refs{9: 1}), ErrCorrupt)
	require.Zero(t, purge(t, l))
	require.NoError(t, l.Restore(stored))
	require.Zero(t, purge(t, l))
	hold.Release()
	require.Equal(t, len("released"), purge(t, l))
	_, err = l.Read(nil, kept)
	require.NoError(t, err)
}

func TestHoldCoversOnlyItsView(t *testing.T) {
	l := open(t, vfs.NewMem())
	_, before := write(t, l, "1")
	l.Release(before)
	h := l.Hold()
	_, visible := write(t, l, "22")
	h.Freeze()
	_, after := write(t, l, "4444")
	l.Release(visible)
	l.Release(after)
	require.Equal(t, 5, purge(t, l))
	h.Release()
	require.Equal(t, 2, purge(t, l))
}

func TestPurgeWaitsForPersist(t *testing.T) {
	l := open(t, vfs.NewMem())
	_, early := write(t, l, "1")
	_, late := write(t, l, "22")
	l.Release(early)
	_, err := l.Purge(func() error { return io.ErrShortWrite })
	require.ErrorIs(t, err, io.ErrShortWrite)
	freed, err := l.Purge(func() error {
		l.Release(late)
		return nil
	})
	require.NoError(t, err)
	require.EqualValues(t, 1, freed, "a release during persist may not be durable")
}

// pickyFS accepts the flag for direct I/O, like a drive with large sectors, but no direct write.
type pickyFS struct{ vfs.FS }

func (fs pickyFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(name, c)
	return pickyFile{f}, err
}

type pickyFile struct{ vfs.File }

func (f pickyFile) Write(p []byte) (int, error) {
	// A misaligned address makes the kernel reject a direct write.
	p = append(make([]byte, 1, len(p)+1), p...)[1:]
	return f.File.Write(p)
}

func TestSyncedPayloadsAreReadable(t *testing.T) {
	for name, fs := range map[string]vfs.FS{
		"memory": vfs.NewMem(), "disk": vfs.Default, "misaligned": pickyFS{vfs.Default},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			l, err := Open(fs, dir, 3*fsutil.BufferSize)
			require.NoError(t, err)
			w := l.NewWriter()
			rng := rand.NewChaCha8([32]byte{})
			payloads := map[Pointer][]byte{}
			check := func(l *Log) {
				for p, want := range payloads {
					got, err := l.Read(nil, p)
					require.NoError(t, err)
					require.True(t, bytes.Equal(want, got))
				}
			}
			for _, sizes := range [][]int{
				{1},
				{fsutil.Alignment},
				{fsutil.BufferSize},
				{5000, fsutil.BufferSize - 5001},
				{},
				{7, fsutil.BufferSize + 1, 9},
				{3},
			} {
				for _, size := range sizes {
					data := make([]byte, size)
					_, _ = rng.Read(data)
					p, err := w.Append(data)
					require.NoError(t, err)
					payloads[p] = data
				}
				require.NoError(t, w.Sync())
				check(l)
			}
			require.NoError(t, w.CloseSegment())
			reopened, err := Open(fs, dir, 3*fsutil.BufferSize)
			require.NoError(t, err)
			check(reopened)
			for i, s := range reopened.Segments() {
				require.Equal(t, s.Size, l.Segments()[i].Size)
			}
		})
	}
}

func TestDirectWriteLeavesSyncedBlocksAlone(t *testing.T) {
	l, err := Open(vfs.Default, t.TempDir(), 1<<20)
	require.NoError(t, err)
	w := l.NewWriter()
	_, err = w.Append([]byte("first"))
	require.NoError(t, errors.Join(err, w.Sync()))
	direct := w.file.direct
	second, err := w.Append([]byte("second"))
	require.NoError(t, errors.Join(err, w.CloseSegment()))
	if !direct {
		t.Skip("the temporary directory does not support direct I/O")
	}
	require.EqualValues(t, fsutil.Alignment, second.Offset)
}
