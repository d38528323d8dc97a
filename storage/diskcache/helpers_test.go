package diskcache

import (
	"bytes"
	"context"
	"encoding/binary"
	"io/fs"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A test chunk fills one block, so that capacities can be given in chunks.
const (
	chunkSize = Alignment - headerSize
	footprint = Alignment + entrySize
)

func key(ns uint32, i int) Key { return version(ns, i, 0) }

func version(ns uint32, i, v int) Key {
	k := Key{Namespace: ns, Placement: layout.KeyHash{Lo: mix(uint64(i) + 1)}, Size: chunkSize}
	binary.LittleEndian.PutUint64(k.ID[:], uint64(i))
	binary.LittleEndian.PutUint64(k.ID[8:], uint64(v))
	return k
}

func keys(ns uint32, from, to int) (ks []Key) {
	for i := from; i < to; i++ {
		ks = append(ks, key(ns, i))
	}
	return ks
}

func contents(k Key) []byte {
	var seed [32]byte
	binary.LittleEndian.PutUint32(seed[copy(seed[:], k.ID[:]):], k.Namespace)
	data := make([]byte, k.Size)
	_, _ = rand.NewChaCha8(seed).Read(data)
	return data
}

func chunks(n int64) func(int64) int64 { return func(int64) int64 { return n * footprint } }

// fixture is a cache that runs in virtual time.
type fixture struct {
	*Cache
	t *testing.T
}

// run opens a cache, by default with one drive in memory.
func run(t *testing.T, cfg Config, f func(*testing.T, *fixture)) {
	testutil.Bubble(t, func(t *testing.T) {
		if cfg.Dirs == nil {
			cfg.Dirs = []string{"a"}
		}
		if cfg.FS == nil {
			cfg.FS = memFS{vfs.NewMem()}
		}
		c := &fixture{Open(cfg), t}
		defer func() { c.Close() }()
		f(t, c)
	})
}

// memFS is a large volume in memory.
type memFS struct{ vfs.FS }

func (memFS) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: 1 << 40, TotalBytes: 1 << 40}, nil
}

func (c *fixture) restart() {
	c.Close()
	c.Cache = Open(c.cfg)
}

// settle lets the writers finish what they do in the background.
func settle() {
	time.Sleep(tidyInterval)
	synctest.Wait()
}

// get reports whether a chunk is stored, and fails the test if it has the wrong contents.
func (c *fixture) get(k Key) bool {
	dst := make([]byte, k.Size)
	if !c.ReadAt(context.Background(), k, dst, 0) {
		return false
	}
	return bytes.Equal(contents(k), dst) || assert.Fail(c.t, "wrong contents", "%v", k)
}

func (c *fixture) store(ks ...Key) {
	for _, k := range ks {
		require.NoError(c.t, c.Store(context.Background(), k, contents(k), EvictAny))
	}
}

func (c *fixture) count(ks []Key) (hits int) {
	for _, k := range ks {
		if c.get(k) {
			hits++
		}
	}
	return hits
}

// epoch reads chunks as a node does, one per tick, and returns the share that hit.
func (c *fixture) epoch(ks []Key) float64 {
	hits := 0
	for _, k := range ks {
		if c.get(k) {
			hits++
		} else {
			c.Put(k, contents(k))
		}
		time.Sleep(tick)
	}
	return float64(hits) / float64(len(ks))
}

// files returns the segment files of the first drive.
func (c *fixture) files() map[string]fs.FileInfo {
	dir := c.cfg.Dirs[0]
	names, err := c.cfg.FS.List(dir)
	require.NoError(c.t, err)
	files := map[string]fs.FileInfo{}
	for _, name := range names {
		if name == gapsName {
			continue
		}
		path := c.cfg.FS.PathJoin(dir, name)
		files[path], err = c.cfg.FS.Stat(path)
		require.NoError(c.t, err)
	}
	return files
}

func (c *fixture) diskUsage() (size int64) {
	for _, info := range c.files() {
		size += info.Size()
	}
	return size
}
