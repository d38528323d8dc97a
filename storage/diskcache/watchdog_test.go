package diskcache

import (
	"cmp"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// A driveFault runs before each call. buf is what a read has returned, and nil for other calls.
type driveFault func(write bool, buf []byte) error

// faultFS injects faults into the directory "a".
type faultFS struct {
	vfs.FS
	sizes map[string]int64 // of the volumes
	taken atomic.Int64     // bytes of a's volume that other files use
	fault atomic.Pointer[driveFault]
}

func (fs *faultFS) set(f driveFault) { fs.fault.Store(&f) }

func (fs *faultFS) inject(path string, write bool, buf []byte) error {
	if f := fs.fault.Load(); f != nil && *f != nil && strings.HasPrefix(path, "a") {
		return (*f)(write, buf)
	}
	return nil
}

func (fs *faultFS) GetDiskUsage(dir string) (vfs.DiskUsage, error) {
	total := cmp.Or(fs.sizes[dir], 1000*footprint)
	free := total
	if dir == "a" {
		free -= fs.taken.Load()
	}
	names, _ := fs.FS.List(dir)
	for _, name := range names {
		if info, err := fs.Stat(fs.PathJoin(dir, name)); err == nil {
			free -= info.Size()
		}
	}
	return vfs.DiskUsage{TotalBytes: uint64(total), AvailBytes: uint64(max(free, 0))}, nil
}

func (fs *faultFS) List(dir string) ([]string, error) {
	if err := fs.inject(dir, false, nil); err != nil {
		return nil, err
	}
	return fs.FS.List(dir)
}

func (fs *faultFS) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(path, c)
	return faultFile{f, fs, path}, err
}

func (fs *faultFS) Open(path string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := fs.FS.Open(path, opts...)
	if err != nil {
		return nil, err
	}
	return faultFile{f, fs, path}, nil
}

type faultFile struct {
	vfs.File
	fs   *faultFS
	path string
}

func (f faultFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.File.ReadAt(p, off)
	return n, cmp.Or(f.fs.inject(f.path, false, p), err)
}

func (f faultFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.fs.inject(f.path, true, nil); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

// runFaulty runs f with two drives. hang makes the first one's calls block until heal is called.
func runFaulty(t *testing.T, f func(t *testing.T, c *fixture, fs *faultFS, hang driveFault, heal func())) {
	fs := &faultFS{FS: vfs.NewMem()}
	cfg := Config{
		Dirs:       []string{"a", "b"},
		FS:         fs,
		Capacity:   chunks(500),
		MinFree:    10 * footprint,
		QueueBytes: 40 * footprint,
	}
	run(t, cfg, func(t *testing.T, c *fixture) {
		healed := make(chan struct{})
		hang := func(bool, []byte) error { <-healed; return nil }
		f(t, c, fs, hang, func() {
			fs.set(nil)
			fs.taken.Store(0)
			close(healed)
			synctest.Wait()
		})
	})
}

func onWrites(f driveFault) driveFault {
	return func(write bool, buf []byte) error {
		if write {
			return f(write, buf)
		}
		return nil
	}
}

func failWith(err error) driveFault { return func(bool, []byte) error { return err } }

func TestFaultyDrive(t *testing.T) {
	for name, tc := range map[string]struct {
		want   FaultKind
		inject func(fs *faultFS, hang driveFault)
	}{
		"hung":   {Stalled, func(fs *faultFS, hang driveFault) { fs.set(hang) }},
		"frozen": {Stalled, func(fs *faultFS, hang driveFault) { fs.set(onWrites(hang)) }},
		"slow": {Slow, func(fs *faultFS, _ driveFault) {
			fs.set(func(bool, []byte) error { time.Sleep(700 * time.Millisecond); return nil })
		}},
		"wrong": {Corrupt, func(fs *faultFS, _ driveFault) {
			fs.set(func(_ bool, buf []byte) error { clear(buf[len(buf)/2:]); return nil })
		}},
		"broken":       {Failing, func(fs *faultFS, _ driveFault) { fs.set(failWith(syscall.EIO)) }},
		"read-only":    {Failing, func(fs *faultFS, _ driveFault) { fs.set(onWrites(failWith(syscall.EROFS))) }},
		"out of space": {Full, func(fs *faultFS, _ driveFault) { fs.set(onWrites(failWith(syscall.ENOSPC))) }},
		"filled":       {Full, func(fs *faultFS, _ driveFault) { fs.taken.Store(995 * footprint) }},
	} {
		t.Run(name, func(t *testing.T) {
			runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, hang driveFault, heal func()) {
				all := keys(1, 0, 200)
				c.store(all[:100]...)
				tc.inject(fs, hang)
				start := time.Now()
				for c.Drives()[0].Fault == nil {
					require.Less(t, time.Since(start), 10*time.Second)
					c.epoch(all[int(time.Since(start)/tick)%200:][:1])
				}
				require.Equal(t, tc.want, c.Drives()[0].Fault.Kind)
				require.Nil(t, c.Drives()[1].Fault)

				start = time.Now()
				c.epoch(all)
				require.Equal(t, 1.0, c.epoch(all), "the other drive takes over")
				require.Equal(t, 400*tick, time.Since(start), "no read waits")
				time.Sleep(5 * time.Minute)
				require.Equal(t, tc.want, c.Drives()[0].Fault.Kind, "probes fail")

				heal()
				time.Sleep(maxProbeDelay + 5*time.Second)
				require.Nil(t, c.Drives()[0].Fault)
				before := c.Drives()[0].Bytes
				c.store(keys(1, 200, 300)...)
				require.Greater(t, c.Drives()[0].Bytes, before)
				require.Equal(t, 300, c.count(keys(1, 0, 300)))
			})
		})
	}
}

func TestEmptyVolumeBelowMinFree(t *testing.T) {
	const mib = 1 << 20
	cfg := Config{
		Dirs:       []string{"a"},
		FS:         &faultFS{FS: vfs.NewMem(), sizes: map[string]int64{"a": 512 * mib}},
		Capacity:   chunks(500),
		MinFree:    1024 * mib,
		QueueBytes: 40 * footprint,
	}
	run(t, cfg, func(t *testing.T, c *fixture) {
		time.Sleep(time.Minute)
		require.ErrorContains(t, c.Drives()[0].Fault, "has 512 MiB in all, and the cache must leave 1024 MiB free")
	})
}

// onFirstDrive returns n keys that the first drive would store.
func (c *fixture) onFirstDrive(n int) (ks []Key) {
	for i := 0; len(ks) < n; i++ {
		if h := key(1, i).hash(); c.choose(&h) == c.drives[0] {
			ks = append(ks, h.Key)
		}
	}
	return ks
}

func TestAbandonedRead(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, hang driveFault, heal func()) {
		k := c.onFirstDrive(1)[0]
		c.store(k)
		fs.set(hang)
		var released atomic.Int32
		start := time.Now()
		for range 2 {
			reads := []Read{
				{Key: k, Length: k.Size, Buf: alignedBuffer(BufferSize(k.Size, 0, k.Size)), Release: func() { released.Add(1) }},
			}
			c.ReadMany(t.Context(), reads)
			require.False(t, reads[0].Found)
		}
		require.Equal(t, driveTimeout, time.Since(start), "only the first read waits")
		require.EqualValues(t, 1, released.Load(), "the drive still has the first buffer")
		heal()
		require.EqualValues(t, 2, released.Load())
		require.True(t, c.get(k))
	})
}

func TestQueueOfHungDrive(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, hang driveFault, heal func()) {
		defer heal()
		fs.set(hang)
		all := c.onFirstDrive(100)
		start := time.Now()
		for _, k := range all {
			c.Put(k, contents(k))
		}
		require.InDelta(t, 18, c.count(all), 2, "the queue is bounded and readable")
		c.Delete(all[0])
		c.SetQuota(3, 1)
		c.DropNamespace(2)
		require.Greater(t, c.Stats().DroppedWrites, uint64(75))
		require.Zero(t, time.Since(start))
		require.ErrorIs(t, c.Store(t.Context(), all[99], contents(all[99]), EvictAny), ErrNoDrive)
	})
}

func TestOpenAndCloseHungDrive(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, hang driveFault, heal func()) {
		defer heal()
		k := c.onFirstDrive(1)[0]
		fs.set(hang)
		c.Put(k, contents(k))
		start := time.Now()
		c.restart()
		require.Equal(t, 2*driveTimeout, time.Since(start))
		c.store(k)
		time.Sleep(10 * time.Second)
		require.Equal(t, Stalled, c.Drives()[0].Fault.Kind)
		start = time.Now()
		c.Close()
		require.Zero(t, time.Since(start))
	})
}

func TestYieldsSpaceToOtherFiles(t *testing.T) {
	runFaulty(t, func(t *testing.T, c *fixture, fs *faultFS, _ driveFault, _ func()) {
		all := c.onFirstDrive(200)
		c.store(all...)
		fs.taken.Store(890 * footprint)
		time.Sleep(time.Minute)
		require.InDelta(t, 92, c.count(all), 8)
		require.Nil(t, c.Drives()[0].Fault)
	})
}

func TestDirectoryRemoved(t *testing.T) {
	run(t, onDisk(t, 100), func(t *testing.T, c *fixture) {
		c.store(key(1, 0))
		require.NoError(t, c.cfg.FS.RemoveAll(c.cfg.Dirs[0]))
		time.Sleep(2 * minProbeDelay)
		require.Zero(t, c.Stats().Bytes)
		c.store(key(1, 0))
		require.Equal(t, c.diskUsage(), c.Stats().Bytes)
	})
}
