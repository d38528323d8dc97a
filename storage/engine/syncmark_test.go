package engine

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// editLast rewrites, in place, the last file in dir whose name contains the given substring.
func editLast(t *testing.T, fs vfs.FS, dir, part string, edit func([]byte)) {
	names, err := fs.List(dir)
	require.NoError(t, err)
	path := dir + "/" + slices.Max(slices.DeleteFunc(names, func(n string) bool { return !strings.Contains(n, part) }))
	b, err := fsutil.ReadFile(fs, path)
	require.NoError(t, err)
	edit(b)
	f, err := fs.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	require.NoError(t, err)
	_, err = f.WriteAt(b, 0)
	require.NoError(t, err)
	require.NoError(t, f.Close())
}

func appendData(t *testing.T, e *Engine, index uint64, data []byte) {
	entries := entriesOf(index, index+1, 1)
	entries[0].Data = data
	commitLog(t, e, func(b *LogBatch) error { return b.Append(1, entries) })
}

func TestWALDamageAfterCrash(t *testing.T) {
	const last = 5
	text := func(i uint64) []byte { return fmt.Appendf(nil, "entry number %d", i) }
	mem := memfs.New()
	e := openChecked(t, testConfig(mem))
	for i := uint64(1); i <= last; i++ {
		appendData(t, e, i, text(i))
	}
	for _, unsyncedKept := range []int{0, 100} {
		for i := uint64(1); i <= last; i++ {
			crashed := mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: unsyncedKept, RNG: rand.New(rand.NewPCG(0, 0))})
			editLast(t, crashed, "data/log/wal", ".log", func(b []byte) { b[bytes.Index(b, text(i))] ^= 1 })
			cfg := testConfig(crashed)
			// Open must detect the damage, except in the last commit before a power failure, where
			// it looks like a torn write.
			if i < last || unsyncedKept > 0 {
				for range 2 { // a second Open must still detect the corruption
					_, err := Open(cfg)
					require.ErrorIs(t, err, ErrCorrupt, "entry %d", i)
				}
				cfg.Salvage = true
			}
			st, err := openChecked(t, cfg).OpenLog(1)
			require.NoError(t, err)
			require.Equal(t, i-1, st.Last)
		}
	}
}

// Without its sync marks, the engine cannot tell whether its log is complete.
func TestTornLog(t *testing.T) {
	mem := memfs.New()
	e := openChecked(t, testConfig(mem))
	for i := range uint64(3) {
		appendData(t, e, i+1, fmt.Appendf(nil, "entry number %d", i+1))
	}
	synced := int(e.marks.wal.Load().length)
	progress := e.LogProgress()
	appendData(t, e, 4, []byte("last entry"))
	end := int(e.marks.wal.Load().length)
	// reopen edits the WAL after a power failure.
	reopen := func(edit func([]byte)) (*Engine, vfs.FS) {
		crashed := mem.CrashClone(vfs.CrashCloneCfg{})
		editLast(t, crashed, "data/log/wal", ".log", edit)
		reopened, err := Open(testConfig(crashed))
		require.NoError(t, err)
		return reopened, crashed
	}

	intact, _ := reopen(func([]byte) {})
	require.False(t, intact.TornLog())
	require.Equal(t, e.LogProgress(), intact.LogProgress())
	require.NoError(t, intact.Close())

	for at := synced; at < end; at++ {
		damaged, _ := reopen(func(b []byte) { b[at] ^= 1 })
		require.True(t, damaged.TornLog(), "byte %d of the commit", at-synced)
		require.Equal(t, progress, damaged.LogProgress())
		require.NoError(t, damaged.Close())
	}

	damaged, crashed := reopen(func(b []byte) { clear(b[synced+30 : end]) })
	restart := func() {
		require.NoError(t, damaged.Close())
		var err error
		damaged, err = Open(testConfig(crashed))
		require.NoError(t, err)
		require.Equal(t, progress, damaged.LogProgress())
	}
	restart()
	require.True(t, damaged.TornLog(), "a restart does not settle it")
	require.NoError(t, damaged.ClearTornLog())
	restart()
	require.False(t, damaged.TornLog())
	require.NoError(t, damaged.Close())
}

func TestOpenDetectsLostFiles(t *testing.T) {
	for name, damage := range map[string]func(vfs.FS) error{
		"sync marks removed": func(fs vfs.FS) error { return fs.Remove("data/" + syncMarkFile) },
		"sync marks emptied": func(fs vfs.FS) error { return fsutil.WriteFile(fs, "data/"+syncMarkFile, nil) },
		"format removed":     func(fs vfs.FS) error { return fs.Remove("data/" + formatFile) },
	} {
		t.Run(name, func(t *testing.T) {
			cfg := testConfig(vfs.NewMem())
			e, err := Open(cfg)
			require.NoError(t, err)
			appendData(t, e, 1, []byte("entry"))
			require.NoError(t, e.Close())
			require.NoError(t, damage(cfg.FS))
			for range 2 { // a second Open must still detect the damage
				_, err = Open(cfg)
				require.ErrorIs(t, err, ErrCorrupt)
			}
			cfg.Salvage = true
			st, err := openChecked(t, cfg).OpenLog(1)
			require.NoError(t, err)
			require.EqualValues(t, 1, st.Last)
		})
	}
}

func TestScrub(t *testing.T) {
	for dir, part := range map[string]string{"log/wal": ".log", "log": ".sst", "state": ".sst", "values": ".vlog"} {
		var reported atomic.Bool
		mem := memfs.New()
		cfg := testConfig(mem)
		cfg.MinPayloadBytes = 8 << 10
		cfg.OnCorruption = func(error) { reported.Store(true) }
		e := open(t, cfg)
		appendData(t, e, 1, make([]byte, 16<<10))
		b := e.Group(1).NewBatch()
		require.NoError(t, b.SetMeta(Meta{Applied: 1}))
		require.NoError(t, b.Commit())
		require.NoError(t, e.Flush())
		require.NoError(t, asDB(e.log).Flush())
		appendData(t, e, 2, []byte("small"))
		require.NoError(t, e.Scrub(t.Context(), nil)) // also fills the block cache
		require.False(t, reported.Load())

		editLast(t, mem, "data/"+dir, part, func(b []byte) { b[20] ^= 1 })
		require.ErrorIs(t, e.Scrub(t.Context(), nil), ErrCorrupt, dir)
		require.True(t, reported.Load(), dir)
		require.NoError(t, e.Close())
	}
}

// A full disk must never be mistaken for corruption, which would make the node rebuild its data
// from its peers.
func TestOpenOnFullDisk(t *testing.T) {
	mem := memfs.New()
	appendData(t, openChecked(t, testConfig(mem)), 1, []byte("data"))
	writes := kindOf("", errorfs.OpCreate, errorfs.OpFileWrite, errorfs.OpFileWriteAt, errorfs.OpFileSync,
		errorfs.OpFileSyncData)
	for n := int64(1); ; n++ {
		var ops atomic.Int64
		f := &faults{match: func(op errorfs.Op) bool {
			// Pebble deliberately panics if it cannot sync a store's directory.
			return writes(op) && op.Path != "data/log" && op.Path != "data/state" && ops.Add(1) == n
		}}
		f.on.Store(true)
		crashed := mem.CrashClone(vfs.CrashCloneCfg{})
		e, err := Open(testConfig(inject(crashed, f)))
		f.on.Store(false)
		if err == nil {
			_ = e.Close() // the engine may have failed
		} else {
			require.ErrorIs(t, err, syscall.ENOSPC, "write %d", n)
			require.NotErrorIs(t, err, ErrCorrupt, "write %d", n)
		}
		e = open(t,
			testConfig(crashed.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(0, 0))})))
		st, err := e.OpenLog(1)
		require.NoError(t, err)
		require.EqualValues(t, 1, st.Last, "write %d", n)
		require.NoError(t, e.Close())
		if f.hits.Load() == 0 {
			return
		}
	}
}
