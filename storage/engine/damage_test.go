package engine

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand"
	"os"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/atomicfs"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// writeSample creates a data directory with tables and WAL segments, in the state that a crash
// would leave it.
func writeSample(t *testing.T, dir string) (*logModel, *stateModel) {
	rng := rand.New(rand.NewSource(1))
	cfg := Config{Dir: dir, walBytes: 64 << 10}
	e := open(t, cfg)
	log, state := &logModel{}, newStateModel()
	for i := range 20 {
		commitLog(t, e, func(b *LogBatch) error {
			es := entriesOf(log.last()+1, log.last()+20, 1)
			log.append(es)
			return b.Append(1, es)
		})
		b := e.Group(1).NewBatch()
		for range 50 {
			state.step(t, rng, b)
		}
		state.meta.Applied = log.last()
		require.NoError(t, b.SetMeta(state.meta))
		require.NoError(t, b.Commit())
		if i == 9 {
			require.NoError(t, asDB(e.log).Flush())
			require.NoError(t, e.Flush())
		}
	}
	// Simulate a crash that leaves the last entries only in the WAL.
	require.NoError(t, e.flushState())
	crashed := filepath.Join(t.TempDir(), "crashed")
	copyLive(t, dir, crashed)
	require.NoError(t, e.Close())
	require.NoError(t, os.RemoveAll(dir))
	require.NoError(t, os.Rename(crashed, dir))
	return log, state
}

// readDamaged reads all data and checks that every value returned is correct.
func readDamaged(t *testing.T, dir string, log *logModel, state *stateModel) (err error) {
	t.Helper()
	e, err := Open(Config{Dir: dir, walBytes: 64 << 10})
	if err != nil {
		require.ErrorContains(t, err, dir)
		return err
	}
	defer func() {
		if cerr := e.Close(); err == nil {
			err = cerr
		}
	}()
	st, err := e.OpenLog(1)
	if err != nil {
		return err
	}
	for i := uint64(1); i <= st.Last; i++ {
		es, err := e.LogEntries(1, i, i+1, 0)
		if err != nil {
			return err
		}
		require.True(t, proto.Equal(log.entries[i-1], es[0]))
	}
	if st.Last != log.last() {
		return fmt.Errorf("the log ends at %d of %d", st.Last, log.last())
	}
	n := 0
	err = e.Group(1).Scan(func(ns uint32, key []byte, v Value) error {
		if want := state.kv[modelKey(ns, key)]; want.Version == v.Version {
			requireValue(t, want, v)
			n++
		}
		return nil
	})
	if err != nil {
		return err
	}
	if n != len(state.kv) {
		return fmt.Errorf("the state has %d of %d keys", n, len(state.kv))
	}
	return nil
}

func copyDir(t *testing.T, from, to string) {
	require.NoError(t, os.CopyFS(to, os.DirFS(from)))
}

// copyLive copies an open engine's directory. It starts over if a compaction changes files during
// the copy.
func copyLive(t *testing.T, from, to string) {
	testutil.Eventually(t, "directory to stop changing", func() bool {
		before := filesOf(t, from)
		err := os.CopyFS(to, os.DirFS(from))
		if err == nil && maps.Equal(before, filesOf(t, from)) {
			return true
		}
		if err != nil {
			require.ErrorIs(t, err, fs.ErrNotExist)
		}
		require.NoError(t, os.RemoveAll(to))
		return false
	})
}

// filesOf returns the size and modification time of each file.
func filesOf(t *testing.T, dir string) map[string]string {
	files := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		var info fs.FileInfo
		if err == nil && d.Type().IsRegular() {
			info, err = d.Info()
		}
		if info != nil {
			files[path] = fmt.Sprint(info.Size(), info.ModTime().UnixNano())
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	}))
	return files
}

// Bit flips and truncated files must never cause a wrong value, silent data loss or a panic.
func TestDamagedFiles(t *testing.T) {
	testutil.Slow(t)
	rng := newRand(t)
	base := filepath.Join(t.TempDir(), "base")
	log, state := writeSample(t, base)
	whole := filepath.Join(t.TempDir(), "whole") // use a copy, because Open modifies files
	copyDir(t, base, whole)
	require.NoError(t, readDamaged(t, whole, log, state))
	var files []string
	require.NoError(t, filepath.WalkDir(base, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() && d.Name() != "LOCK" {
			rel, _ := filepath.Rel(base, path)
			files = append(files, rel)
		}
		return err
	}))
	failed := map[string]int{}
	for _, file := range files {
		for try := range 6 {
			if testing.Short() && try%2 == 1 {
				continue // two bit flips and one truncation remain
			}
			dir := filepath.Join(t.TempDir(), "d")
			copyDir(t, base, dir)
			path := filepath.Join(dir, file)
			b, err := os.ReadFile(path)
			require.NoError(t, err)
			used := len(bytes.TrimRight(b, "\x00")) // skip the zeros at the end of a WAL segment
			if used == 0 {
				break
			}
			at := rng.Intn(used)
			if try < 4 {
				b[at] ^= 1 << rng.Intn(8)
			} else {
				b = b[:at]
			}
			require.NoError(t, os.WriteFile(path, b, 0o644))
			if err := readDamaged(t, dir, log, state); err != nil {
				failed[filepath.Ext(file)]++
				require.ErrorIs(t, err, ErrCorrupt)
				t.Logf("%s at %d of %d (try %d): %v", file, at, len(b), try, err)
			}
		}
	}
	require.Positive(t, failed[".sst"])
	require.Positive(t, failed[".log"])
	require.Positive(t, failed[""], "MANIFEST and FORMAT")
}

func TestFormat(t *testing.T) {
	mem := vfs.NewMem()
	e := open(t, testConfig(mem))
	require.NoError(t, e.Close())
	write := func(s string) {
		f, err := mem.Create("data/FORMAT", vfs.WriteCategoryUnspecified)
		require.NoError(t, err)
		_, err = f.Write([]byte(s))
		require.NoError(t, err)
		require.NoError(t, f.Close())
	}
	for _, c := range []struct {
		text     string
		is       error
		contains string
	}{
		{text: "kvd-engine 99\n", is: ErrFormat, contains: "format 99"},
		{text: "kvd-engine", is: ErrCorrupt, contains: "data/FORMAT"},
		{text: "kvd-engine 7\nkvd-engine 3\n", is: ErrCorrupt, contains: "data/FORMAT"},
		{text: "", is: ErrCorrupt, contains: "data/FORMAT"},
		{text: "kvd-engine 3\n", is: ErrFormat, contains: "format 3"},
		{text: "kvd-engine 15\n", is: nil, contains: ""},
	} {
		write(c.text)
		e, err := Open(testConfig(mem))
		if c.is == nil {
			require.NoError(t, err)
			require.NoError(t, e.Close())
			continue
		}
		require.ErrorIs(t, err, c.is)
		require.ErrorContains(t, err, c.contains)
	}
	// Without either file, the directory may belong to another program.
	require.NoError(t, errors.Join(mem.Remove("data/FORMAT"), mem.Remove("data/SYNCED")))
	_, err := Open(testConfig(mem))
	require.ErrorIs(t, err, ErrFormat)
	require.ErrorContains(t, err, "FORMAT")
}

// A newer Pebble format yields ErrFormat rather than ErrCorrupt, and Open does not upgrade the
// format.
func TestNewerStore(t *testing.T) {
	for _, store := range []string{logDir, stateDir} {
		mem := vfs.NewMem()
		e := open(t, testConfig(mem))
		require.Equal(t, storeFormat, asDB(e.log).FormatMajorVersion())
		require.Equal(t, storeFormat, asDB(e.state).FormatMajorVersion())
		require.NoError(t, e.Close())
		marker, _, err := atomicfs.LocateMarker(mem, "data/"+store, "format-version")
		require.NoError(t, err)
		set := func(version int) {
			require.NoError(t, marker.Move(fmt.Sprintf("%03d", version)))
			_, err = Open(testConfig(mem))
		}
		set(int(storeFormat) + 1)
		require.ErrorIs(t, err, ErrFormat)
		require.ErrorContains(t, err, "data/"+store)
		set(0)
		require.ErrorIs(t, err, ErrCorrupt, "format 0 is invalid")
		require.NoError(t, marker.Move(fmt.Sprintf("%03d", storeFormat)))
		require.NoError(t, marker.Close())
		e = open(t, testConfig(mem))
		require.NoError(t, e.Close())
	}
}

func TestReadOnlyDirectory(t *testing.T) {
	if os.Getuid() == 0 {
		// Root ignores permissions, so block the path with a file instead.
		path := filepath.Join(t.TempDir(), "file")
		require.NoError(t, os.WriteFile(path, nil, 0o644))
		_, err := Open(Config{Dir: path})
		require.ErrorContains(t, err, path)
		return
	}
	dir := filepath.Join(t.TempDir(), "ro")
	require.NoError(t, os.Mkdir(dir, 0o555))
	_, err := Open(Config{Dir: dir})
	require.ErrorIs(t, err, os.ErrPermission)
	require.ErrorContains(t, err, "write access")
}

func TestConfigIsChecked(t *testing.T) {
	for _, c := range []Config{{}, {Dir: "x", CacheBytes: -1}, {Dir: "x", LogCacheBytes: -1}} {
		_, err := Open(c)
		require.Error(t, err)
	}
}

func TestSecondOpenIsRefused(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), DisableWALPrefill: true}
	openChecked(t, cfg)
	_, err := Open(cfg)
	require.ErrorContains(t, err, cfg.Dir)
}
