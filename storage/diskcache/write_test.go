package diskcache

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A backlog takes one write for each namespace, unless that would keep reads waiting.
func TestBacklogIsWrittenTogether(t *testing.T) {
	const (
		namespaces = 2
		buffers    = 12
		bufferSize = 64 << 10
		capacity   = 256 << 20
	)
	inMemory := func(perBuffer time.Duration) vfs.FS {
		fs := &faultFS{FS: vfs.NewMem(), sizes: map[string]int64{"a": capacity}}
		fs.set(onWrites(func(bool, []byte) error { time.Sleep(perBuffer); return nil }))
		return fs
	}
	for name, tc := range map[string]struct {
		fs     vfs.FS
		dir    string
		writes int
	}{
		"real drive": {fs: fsutil.Private, dir: t.TempDir(), writes: namespaces},
		"fast drive": {fs: inMemory(targetWriteTime / 100), dir: "a", writes: namespaces},
		"slow drive": {fs: inMemory(targetWriteTime), dir: "a", writes: buffers},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{
				Dirs:       []string{tc.dir},
				FS:         tc.fs,
				Capacity:   func(int64) int64 { return capacity },
				QueueBytes: minBuffers * bufferSize,
			}
			var stored []Key
			testutil.Bubble(t, func(t *testing.T) {
				d := newDrive(newShared(cfg), tc.dir)
				require.NoError(t, d.open())
				defer d.unload()
				write := func(chunks int) {
					for i := range chunks {
						k := key(uint32(1+i%namespaces), len(stored))
						k.Size = bufferSize/3 + i // a buffer holds two, and needs padding
						hashed := k.hash()
						require.True(t, d.put(&hashed, contents(k)))
						stored = append(stored, k)
					}
					require.NoError(t, d.writeQueued())
				}
				write(namespaces) // creates the segments, and measures the drive
				before := d.monitor.calls
				write(2 * buffers)
				require.Equal(t, 2*tc.writes, d.monitor.calls-before, "calls for data files and index files")
			})
			run(t, cfg, func(t *testing.T, c *fixture) { require.Equal(t, len(stored), c.count(stored)) })
		})
	}
}

// One chunk of a warm-up must not let a backlog of ordinary misses evict chunks that are in use.
func TestBacklogDoesNotShareEvictions(t *testing.T) {
	const bufferSize, capacity = 64 << 10, 256 << 20
	cfg := Config{
		Dirs:       []string{"a"},
		FS:         &faultFS{FS: vfs.NewMem(), sizes: map[string]int64{"a": capacity}},
		Capacity:   func(int64) int64 { return capacity },
		QueueBytes: minBuffers * bufferSize,
	}
	testutil.Bubble(t, func(t *testing.T) {
		d := newDrive(newShared(cfg), "a")
		require.NoError(t, d.open())
		defer d.unload()
		d.writeSize = maxWriteSize
		var writes []*write
		for i, evicts := range []Eviction{evictFair, evictFair, EvictAny, evictFair} {
			k := key(1, i)
			k.Size = bufferSize * 2 / 3 // a buffer holds one
			hashed := k.hash()
			w, _, _ := d.enqueue(&hashed, contents(k), evicts)
			writes = append(writes, w)
		}
		ns := d.namespaceLocked(1)
		require.Equal(t, 2, d.countWritable(ns, writes))
		require.Equal(t, 1, d.countWritable(ns, writes[2:]))
	})
}

// BenchmarkFill stores whole chunks on one drive from many goroutines, as a warm-up does.
func BenchmarkFill(b *testing.B) {
	c := Open(Config{Dirs: []string{b.TempDir()}, Capacity: func(int64) int64 { return 8 << 30 }})
	defer c.Close()
	data := contents(Key{Size: layout.ChunkSize})
	var next atomic.Int64
	b.SetBytes(layout.ChunkSize)
	b.SetParallelism(32)
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			k := key(1, int(next.Add(1)))
			k.Size = len(data)
			assert.NoError(b, c.Store(b.Context(), k, data, EvictAny))
		}
	})
}
