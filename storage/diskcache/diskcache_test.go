package diskcache

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// onDisk returns a configuration for one drive on the real file system.
func onDisk(t *testing.T, capacity int64) Config {
	return Config{Dirs: []string{t.TempDir()}, FS: fsutil.Private, Capacity: chunks(capacity)}
}

func TestRestart(t *testing.T) {
	const grown, shrunk, dropped = 0, 1, 2 // namespaces
	const n = 20                           // chunks in each
	const ample = 500                      // chunks, so that none is evicted
	deleted := key(shrunk, n/2)
	run(t, onDisk(t, ample), func(t *testing.T, c *fixture) {
		for _, ns := range []uint32{grown, shrunk, dropped} {
			c.store(keys(ns, 0, n)...)
		}
		c.Delete(deleted)
		c.DropNamespace(dropped)
		c.Put(key(grown, n), contents(key(grown, n)))
		c.restart()
		require.Equal(t, map[uint32]Usage{
			grown:  {Bytes: (n + 1) * Alignment, Entries: n + 1},
			shrunk: {Bytes: (n - 1) * Alignment, Entries: n - 1},
		}, c.Namespaces())
		require.Equal(t, n-1, c.count(keys(shrunk, 0, n)))
		require.False(t, c.Contains(deleted))

		c.store(deleted)
		crashed := &fixture{Open(c.cfg), t}
		require.True(t, crashed.get(deleted), "Store waits for the index file")
		crashed.Close()

		c.Close()
		require.ErrorIs(t, c.Store(t.Context(), key(grown, n+1), contents(key(grown, n+1)), EvictAny), ErrNoDrive)
		require.False(t, c.get(key(grown, 0)))
		smaller := c.cfg
		smaller.Capacity = chunks(n)
		c.Cache = Open(smaller)
		require.LessOrEqual(t, c.diskUsage(), int64(n*footprint))
	})
}

func TestLimits(t *testing.T) {
	for name, cfg := range map[string]Config{
		"capacity": {Capacity: chunks(100)},
		"entries":  {Capacity: chunks(320), MaxEntries: 100},
		"quota":    {Capacity: chunks(320)},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, cfg, func(t *testing.T, c *fixture) {
				if name == "quota" {
					c.SetQuota(1, 100*footprint)
					c.store(keys(2, 0, 200)...)
					defer func() { require.Equal(t, 200, c.count(keys(2, 0, 200))) }()
				}
				c.store(keys(1, 0, 300)...)
				require.InDelta(t, 98, c.count(keys(1, 0, 300)), 2)
				require.Equal(t, c.diskUsage(), c.Stats().Bytes)
			})
		})
	}
}

func TestChunkLargerThanCache(t *testing.T) {
	run(t, Config{Capacity: chunks(10)}, func(t *testing.T, c *fixture) {
		c.store(key(1, 0))
		require.ErrorIs(t, c.Store(t.Context(), large(1), contents(large(1)), EvictAny), ErrFull)
		require.True(t, c.get(key(1, 0)))
	})
}

func TestDrivesFillByCapacity(t *testing.T) {
	fs := &faultFS{
		FS: vfs.NewMem(), sizes: map[string]int64{"a": 1000 * footprint, "b": 3000 * footprint, "c": 2000 * footprint},
	}
	cfg := Config{Dirs: []string{"a", "b"}, FS: fs, Capacity: func(volume int64) int64 { return volume }}
	run(t, cfg, func(t *testing.T, c *fixture) {
		c.store(keys(1, 0, 2000)...)
		require.InEpsilon(t, 500*footprint, c.Drives()[0].Bytes, 0.15)
		c.Close()
		cfg.Dirs = []string{"c", "b", "a"}
		c.Cache = Open(cfg)
		require.Equal(t, 2000, c.count(keys(1, 0, 2000)), "adding a drive loses nothing")
	})
}

// Any damage causes misses at worst, and storing the chunks again repairs it.
func TestDamage(t *testing.T) {
	damages := []func([]byte) []byte{
		func([]byte) []byte { return nil }, // removes the file
		func(b []byte) []byte { return b[:len(b)/2] },
		func(b []byte) []byte { return make([]byte, len(b)) },
		func(b []byte) []byte { return bytes.Repeat(b[:len(b)/3], 4) },
	}
	for i := range entrySize {
		damages = append(damages, func(b []byte) []byte { b[i] ^= 0x40; return b })
	}
	for _, suffix := range []string{dataSuffix, indexSuffix} {
		for _, damage := range damages {
			run(t, onDisk(t, 1000), func(t *testing.T, c *fixture) {
				all := keys(1, 0, 3)
				c.store(all...)
				c.Close()
				name := filepath.Join(c.cfg.Dirs[0], fmt.Sprintf(segmentName, 1, 0)+suffix)
				b, err := os.ReadFile(name)
				require.NoError(t, err)
				require.NoError(t, os.Remove(name))
				if b = damage(b); b != nil {
					require.NoError(t, os.WriteFile(name, b, 0o600))
				}
				c.restart()
				require.Less(t, c.count(all), 3)
				c.store(all...)
				c.restart()
				require.Equal(t, 3, c.count(all))
			})
		}
	}
}

func TestConcurrentUse(t *testing.T) {
	seed := testutil.Seed(t)
	run(t, Config{Capacity: chunks(160), Dirs: []string{"a"}}, func(t *testing.T, c *fixture) {
		var wg sync.WaitGroup
		for worker := range uint64(4) {
			wg.Go(func() {
				rng := rand.New(rand.NewPCG(seed, worker))
				for range 1000 {
					k := version(rng.Uint32N(2), rng.IntN(100), rng.IntN(2))
					switch op := rng.IntN(500); {
					case op == 0:
						c.DropNamespace(k.Namespace)
					case op < 50:
						c.Delete(k)
					case op < 100:
						time.Sleep(100 * time.Millisecond)
					case op < 150:
						c.store(k)
					case !c.get(k):
						c.Put(k, contents(k))
					}
				}
			})
		}
		wg.Wait()
		settle()
		require.Zero(t, c.Stats().Corruptions)
		require.Equal(t, c.diskUsage(), c.Stats().Bytes)
		before := c.Namespaces()
		c.restart()
		require.Equal(t, before, c.Namespaces())
	})
}

func large(i int) Key {
	k := key(1, i)
	k.Size = 4*layout.BlockSize + 100
	return k
}

func TestReadMany(t *testing.T) {
	cfg := onDisk(t, 1<<14)
	cfg.Dirs = append(cfg.Dirs, t.TempDir())
	run(t, cfg, func(t *testing.T, c *fixture) {
		const stored = 3 * maxSpans
		released := 0
		reads := make([]Read, stored+1)
		for i := range reads {
			k := large(i)
			if i < stored {
				c.store(k)
			}
			off := i % 3 * layout.BlockSize
			buf := alignedBuffer(BufferSize(k.Size, off, 100))
			reads[i] = Read{Key: k, Offset: off, Length: 100, Buf: buf, Release: func() { released++ }}
		}
		c.ReadMany(t.Context(), reads)
		require.Equal(t, len(reads), released)
		require.False(t, reads[stored].Found)
		for _, r := range reads[:stored] {
			require.True(t, r.Found)
			require.True(t, r.Extent.Verify(r.Buf))
			require.Equal(t, contents(r.Key)[r.Offset:][:100], r.Buf[r.Extent.Offset:][:100])
		}

		// The buffers still hold valid chunks, so a short read must not go unnoticed.
		for _, dir := range cfg.Dirs {
			paths, err := filepath.Glob(filepath.Join(dir, "*"+dataSuffix))
			require.NoError(t, err)
			for _, path := range paths {
				require.NoError(t, os.Truncate(path, 0))
			}
		}
		c.ReadMany(t.Context(), reads)
		for _, r := range reads {
			require.False(t, r.Found)
		}
		require.EqualValues(t, stored, c.Stats().Corruptions)
	})
}

func TestRead(t *testing.T) {
	run(t, onDisk(t, 1<<14), func(t *testing.T, c *fixture) {
		// Queued together, the chunks are packed, so they start at different offsets within a block.
		var all []Key
		for i, size := range []int{
			1, 5000, layout.BlockSize, layout.BlockSize + 1, 4*layout.BlockSize + 100, layout.ChunkSize,
		} {
			k := key(1, i)
			k.Size = size
			all = append(all, k)
			c.Put(k, contents(k))
			c.Put(key(2, i), bytes.Repeat([]byte("private!"), chunkSize/8))
		}
		check := func() {
			for _, k := range all {
				data := contents(k)
				for _, r := range [][2]int{{0, k.Size}, {0, 1}, {k.Size - 1, 1}, {k.Size / 3, (k.Size + 1) / 2}} {
					off, n := r[0], r[1]
					buf := alignedBuffer(BufferSize(k.Size, off, n))
					released := 0
					reads := []Read{{Key: k, Offset: off, Length: n, Buf: buf, Release: func() { released++ }}}
					c.ReadMany(t.Context(), reads)
					require.True(t, reads[0].Found)
					e := reads[0].Extent
					require.Equal(t, 1, released)
					require.True(t, e.Verify(buf))
					require.Equal(t, layout.ValueSum(data), e.Checksum)
					require.Len(t, e.BlockSums, layout.BlockSumsSize(k.Size))
					require.Equal(t, data[off:][:n], buf[e.Offset+off-e.Start:][:n])
					require.Less(t, e.Length, n+2*layout.BlockSize)
					require.False(t, bytes.Contains(buf, []byte("private!")))

					dst := make([]byte, n)
					require.True(t, c.ReadAt(t.Context(), k, dst, off))
					require.Equal(t, data[off:][:n], dst)
				}
			}
		}
		check()
		c.restart()
		check()

		before := c.Stats().ReadBytes
		require.True(t, c.ReadAt(t.Context(), all[5], make([]byte, 10), 10*layout.BlockSize))
		require.LessOrEqual(t, c.Stats().ReadBytes-before, uint64(layout.BlockSize+3*Alignment))
	})
}

func TestReadAtDetectsDamage(t *testing.T) {
	k := large(0)
	prefix := prefixSize(k.Size)
	for name, damage := range map[string]func(file []byte){
		"block":           func(file []byte) { file[prefix+layout.BlockSize-1] ^= 1 },
		"block checksum":  func(file []byte) { file[prefix-1] ^= 1 },
		"checksum":        func(file []byte) { file[16] ^= 1 },
		"misplaced block": func(file []byte) { copy(file[prefix:], contents(k)[layout.BlockSize:][:layout.BlockSize]) },
		"another record":  func(file []byte) { encodeRecord(file, large(1).hash().identity, contents(large(1))) },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, onDisk(t, 1000), func(t *testing.T, c *fixture) {
				c.store(k)
				name := filepath.Join(c.cfg.Dirs[0], fmt.Sprintf(segmentName, 1, 0)+dataSuffix)
				file, err := os.ReadFile(name)
				require.NoError(t, err)
				damage(file)
				require.NoError(t, os.WriteFile(name, file, 0o600))
				require.False(t, c.ReadAt(t.Context(), k, make([]byte, 10), 0))
				require.EqualValues(t, 1, c.Stats().Corruptions)
				require.False(t, c.Contains(k))
			})
		})
	}
}

// sparseDrive writes the files of a drive that holds n samples of 110 KiB. The data files are holes.
func sparseDrive(tb testing.TB, n int) Config {
	const sampleSize = 110 << 10
	const perSegment = maxSegmentSize / sampleSize
	dir := tb.TempDir()
	for first := 0; first < n; first += perSegment {
		entries := make([]entry, min(perSegment, n-first))
		for i := range entries {
			entries[i] = entry{fingerprint: key(1, first+i).hash().fingerprint, offset: uint32(i * sampleSize)}
		}
		path := filepath.Join(dir, fmt.Sprintf(segmentName, 1, first))
		require.NoError(tb, os.WriteFile(path+indexSuffix, encodeEntries(entries), 0o600))
		require.NoError(tb, os.WriteFile(path+dataSuffix, nil, 0o600))
		require.NoError(tb, os.Truncate(path+dataSuffix, int64(len(entries))*sampleSize))
	}
	return Config{Dirs: []string{dir}, Capacity: func(int64) int64 { return 1 << 50 }, MaxEntries: n}
}

func liveHeap() float64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc)
}

// openIndex opens a sparseDrive and returns the memory and time that it takes per entry.
func openIndex(tb testing.TB, cfg Config) (bytes float64, elapsed time.Duration) {
	n := cfg.MaxEntries
	before := liveHeap()
	start := time.Now()
	c := Open(cfg)
	require.NoError(tb, c.AwaitLoaded(tb.Context()))
	elapsed = time.Since(start)
	bytes = liveHeap() - before
	require.Equal(tb, n, c.Stats().Entries)
	for i := 0; i < n; i += 101 {
		require.True(tb, c.Contains(key(1, i)))
		require.False(tb, c.Contains(key(1, n+i)))
	}
	c.Close()
	<-c.drives[0].closed
	return bytes / float64(n), elapsed / time.Duration(n)
}

func TestMemoryPerEntry(t *testing.T) {
	bytes, _ := openIndex(t, sparseDrive(t, 200_000))
	require.LessOrEqual(t, bytes, float64(MemoryPerEntry))
}

// BenchmarkOpen opens a drive of 3.75 TB, an eighth of a 30 TB node.
func BenchmarkOpen(b *testing.B) {
	cfg := sparseDrive(b, 33_300_000)
	for b.Loop() {
		bytes, elapsed := openIndex(b, cfg)
		b.ReportMetric(bytes, "B/entry")
		b.ReportMetric(float64(elapsed), "ns/entry")
	}
}
