package diskcache

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	chunkSize  = 64
	recordSize = chunkSize + entrySize
)

func id(i int) []byte { return fmt.Append(nil, i) }

func chunk(ns uint64, i int) []byte { return fmt.Appendf(nil, "%32d%32d", ns, i) }

func open(t *testing.T, cfg Config) *Cache {
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}
	c, err := Open(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// get reports whether chunk i is stored, and fails the test if the stored data is incorrect.
func get(t *testing.T, c *Cache, ns uint64, i int) bool {
	dst := make([]byte, chunkSize)
	return c.Get(ns, id(i), dst) && assert.Equal(t, chunk(ns, i), dst)
}

func fill(t *testing.T, c *Cache, ns uint64, n int) {
	for i := range n {
		require.NoError(t, c.Put(ns, id(i), chunk(ns, i)))
	}
}

func count(t *testing.T, c *Cache, ns uint64, n int) (hits int) {
	for i := range n {
		if get(t, c, ns, i) {
			hits++
		}
	}
	return hits
}

func diskUsage(t *testing.T, c *Cache) (size int64) {
	files, err := os.ReadDir(c.cfg.Dir)
	require.NoError(t, err)
	for _, f := range files {
		info, err := f.Info()
		require.NoError(t, err)
		size += info.Size()
	}
	return size
}

func TestRestart(t *testing.T) {
	c := open(t, Config{Capacity: 500 * recordSize})
	for ns := range uint64(3) {
		fill(t, c, ns, 100)
	}
	c.Delete(1, id(7))
	c.DropNamespace(2)

	c = open(t, c.cfg) // without Close, as after a crash
	require.Equal(t, map[uint64]Usage{0: {100 * chunkSize, 100}, 1: {99 * chunkSize, 99}}, c.Namespaces())
	require.Equal(t, 99, count(t, c, 1, 100))
	require.False(t, c.Contains(1, id(7)))

	c = open(t, Config{Dir: c.cfg.Dir, Capacity: 50 * recordSize})
	require.LessOrEqual(t, diskUsage(t, c), c.cfg.Capacity)
	require.NoError(t, c.Close())
	require.ErrorIs(t, c.Put(0, id(0), nil), os.ErrClosed)
}

func TestLimits(t *testing.T) {
	for name, limit := range map[string]func(*Cache){
		"capacity": func(c *Cache) { c.cfg.Capacity = 100 * recordSize },
		"entries":  func(c *Cache) { c.cfg.MaxEntries = 100 },
		"quota":    func(c *Cache) { c.SetQuota(1, 100*recordSize) },
		"free space": func(c *Cache) {
			c.cfg.MinFree = 1000
			c.freeSpace = func(string) (int64, error) { return 1000 + 100*recordSize - c.size, nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := open(t, Config{Capacity: 320 * recordSize})
			limit(c)
			fill(t, c, 1, 300)
			require.InDelta(t, 90, count(t, c, 1, 300), 10)
			require.Equal(t, diskUsage(t, c), c.Stats().Bytes)
			require.ErrorIs(t, c.Put(1, id(-1), make([]byte, 320*recordSize)), ErrFull)
		})
	}
}

func TestQuotaSparesOtherNamespaces(t *testing.T) {
	c := open(t, Config{Capacity: 200 * recordSize})
	fill(t, c, 1, 100)
	c.SetQuota(2, 100*recordSize)
	fill(t, c, 2, 300)
	require.Equal(t, 100, count(t, c, 1, 100))
}

func TestFullDisk(t *testing.T) {
	c := open(t, Config{Capacity: 1 << 20, MinFree: 1 << 20})
	fill(t, c, 1, 10)
	// Make the next Put fail after it has written its data, when it writes the index.
	require.NoError(t, c.namespaces[1].active.index.Close())
	require.Error(t, c.Put(1, id(10), chunk(1, 10)))
	require.Equal(t, 10, count(t, c, 1, 11))
	fill(t, c, 1, 20)
	require.Equal(t, diskUsage(t, c), c.Stats().Bytes)

	c.freeSpace = func(string) (int64, error) { return 0, nil }
	c.Trim()
	require.Zero(t, diskUsage(t, c))
	require.ErrorIs(t, c.Put(1, id(0), chunk(1, 0)), ErrFull)
	c.freeSpace = freeSpace
	fill(t, c, 1, 10)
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
			c := open(t, Config{Capacity: 1 << 20})
			fill(t, c, 1, 3)
			name := filepath.Join(c.cfg.Dir, fmt.Sprintf(segmentName, 1, 0)+suffix)
			b, err := os.ReadFile(name)
			require.NoError(t, err)
			require.NoError(t, os.Remove(name))
			if b = damage(b); b != nil {
				require.NoError(t, os.WriteFile(name, b, 0o600))
			}
			c = open(t, c.cfg)
			require.Less(t, count(t, c, 1, 3), 3)
			fill(t, c, 1, 3)
			require.Equal(t, 3, count(t, open(t, c.cfg), 1, 3))
		}
	}
}

// Shuffled epochs must not thrash a cache that holds half of the dataset. LRU over single chunks
// would reach a hit ratio of only 15%.
func TestShuffledEpochs(t *testing.T) {
	const fits = 1600
	c, rng := open(t, Config{Capacity: fits * recordSize}), rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for dataset := range uint64(2) {
		hits := 0
		for range 3 {
			hits = 0
			for _, i := range rng.Perm(2 * fits) {
				if get(t, c, dataset, i) {
					hits++
				} else {
					require.NoError(t, c.Put(dataset, id(i), chunk(dataset, i)))
				}
			}
		}
		require.Greater(t, hits, fits*6/10)
	}
}

func TestConcurrentUse(t *testing.T) {
	c, seed := open(t, Config{Capacity: 160 * recordSize}), testutil.Seed(t)
	var wg sync.WaitGroup
	for worker := range uint64(4) {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(seed, worker))
			for range 1000 {
				switch ns, i, op := rng.Uint64N(2), rng.IntN(200), rng.IntN(500); {
				case op == 0:
					c.DropNamespace(ns)
				case op < 50:
					c.Delete(ns, id(i))
				case !get(t, c, ns, i):
					assert.NoError(t, c.Put(ns, id(i), chunk(ns, i)))
				}
			}
		})
	}
	wg.Wait()
	require.Zero(t, c.Stats().Corruptions)
	require.Equal(t, diskUsage(t, c), c.Stats().Bytes)
	require.Equal(t, c.Namespaces(), open(t, c.cfg).Namespaces())
}

func largeChunk(seed byte) []byte {
	data := make([]byte, 4*layout.BlockSize+100)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(data)
	return data
}

func TestReadAt(t *testing.T) {
	c, data := open(t, Config{Capacity: 64 << 20}), largeChunk(1)
	require.NoError(t, c.Put(1, id(0), largeChunk(0)))
	require.NoError(t, c.Put(1, id(1), data))
	require.Equal(t, diskUsage(t, c), c.Stats().Bytes)
	c = open(t, c.cfg)
	sums := layout.BlockSumsSize(len(data))
	for _, r := range []struct{ off, n, read int }{
		{5, 2048, layout.BlockSize + sums},
		{layout.BlockSize, layout.BlockSize, layout.BlockSize + sums},
		{layout.BlockSize - 1, 2, 2*layout.BlockSize + sums},
		{len(data) - 1, 1, 100 + sums},
		{1, len(data) - 2, len(data)},
		{0, len(data), len(data)},
	} {
		before, dst := c.Stats().ReadBytes, make([]byte, r.n)
		require.True(t, c.ReadAt(1, id(1), len(data), dst, r.off))
		require.Equal(t, data[r.off:][:r.n], dst)
		require.EqualValues(t, r.read, c.Stats().ReadBytes-before)
	}
}

func TestReadAtDetectsDamage(t *testing.T) {
	data := largeChunk(1)
	for name, damage := range map[string]func(file []byte){
		"block":           func(file []byte) { file[layout.BlockSize-1] ^= 1 },
		"block checksum":  func(file []byte) { file[len(data)] ^= 1 },
		"misplaced block": func(file []byte) { copy(file, data[layout.BlockSize:][:layout.BlockSize]) },
		"another chunk with its checksums": func(file []byte) {
			copy(file, largeChunk(2))
			layout.PutBlockSums(file[len(data):], file[:len(data)])
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := open(t, Config{Capacity: 64 << 20})
			require.NoError(t, c.Put(1, id(0), data))
			name := filepath.Join(c.cfg.Dir, fmt.Sprintf(segmentName, 1, 0)+dataSuffix)
			file, err := os.ReadFile(name)
			require.NoError(t, err)
			damage(file)
			require.NoError(t, os.WriteFile(name, file, 0o600))
			require.False(t, c.ReadAt(1, id(0), len(data), make([]byte, 10), 0))
			require.EqualValues(t, 1, c.Stats().Corruptions)
			require.False(t, c.Contains(1, id(0)))
		})
	}
}
