package vlog

import (
	"io"
	"maps"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/memfs"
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
	require.NoError(t, w.Seal())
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
