package diskcache

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestShortageDiscardsNothing(t *testing.T) {
	for shortage := range faultfs.Shortages(testutil.Seed(t)) {
		run(t, Config{Capacity: chunks(64), MaxOpenFiles: 2}, func(t *testing.T, c *fixture) {
			stored := keys(1, 0, 8)
			c.store(stored...)
			c.Close()

			cfg := c.cfg
			cfg.FS = errorfs.Wrap(cfg.FS, shortage)
			c.Cache = Open(cfg)
			c.count(stored)
			c.epoch(keys(1, 8, 11))
			settle()

			shortage.End()
			time.Sleep(maxProbeDelay)
			require.Equal(t, len(stored), c.count(stored), "%v", shortage)
			require.Zero(t, c.Stats().Corruptions, "%v", shortage)
		})
	}
}

// openDataFiles returns the number of data files in dir that this process has open.
func openDataFiles(t *testing.T, dir string) (n int) {
	descriptors, err := filepath.Glob("/proc/self/fd/*")
	require.NoError(t, err)
	for _, fd := range descriptors {
		if path, _ := os.Readlink(fd); strings.HasPrefix(path, dir) && strings.Contains(path, dataSuffix) {
			n++
		}
	}
	return n
}

func TestMoreSegmentsThanOpenFiles(t *testing.T) {
	cfg := onDisk(t, 64)
	cfg.MaxOpenFiles = 5
	run(t, cfg, func(t *testing.T, c *fixture) {
		c.store(keys(1, 0, 150)...)
		for range 2 {
			require.Equal(t, 60, c.count(keys(1, 90, 150)))
			require.Equal(t, cfg.MaxOpenFiles, openDataFiles(t, cfg.Dirs[0]))
			c.restart()
		}
	})
}

// openDrive returns a drive without goroutines, whose timers would make years pass slowly.
func openDrive(t *testing.T, volume int64) *drive {
	fs := &faultFS{FS: vfs.NewMem(), sizes: map[string]int64{"a": volume}}
	cfg := Config{Dirs: []string{"a"}, FS: fs, Capacity: func(volume int64) int64 { return volume }}
	d := newDrive(newShared(cfg), "a")
	require.NoError(t, d.open())
	return d
}

func TestIdleChunkStaysEvictableForTenYears(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		d := openDrive(t, 100*footprint)
		k := key(1, 0).hash()
		require.True(t, d.put(&k, contents(k.Key)))
		require.NoError(t, d.writeQueued())
		ns := d.namespaces[1]
		ns.reuse.gap = burstGap
		for day := range 3653 {
			time.Sleep(24 * time.Hour)
			require.NoError(t, d.tidy())
			victim, _ := d.chooseVictim(demand{ns: ns}, nil)
			require.NotNil(t, victim, "day %d", day)
			require.False(t, ns.reuse.inUse(victim.entries[0].accessed, d.cache.now()), "day %d", day)
		}
	})
}

func TestSegmentsCoverLargeDrives(t *testing.T) {
	for _, volume := range []int64{4e12, 30e12, 240e12} {
		d := openDrive(t, volume)
		capacity := d.capacity.Load()
		require.GreaterOrEqual(t, capacity, min(volume, 63<<40))
		for _, namespaces := range []int64{1, 100, 1000} {
			size := d.segmentLimits(&namespace{quota: capacity / namespaces}).size
			require.Less(t, capacity/size, int64(maxSegments), "%d namespaces on %d bytes", namespaces, volume)
		}
	}
}
