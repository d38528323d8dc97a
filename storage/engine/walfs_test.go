package engine

import (
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/memfs"
)

// smallDisk reports a fixed amount of free space and counts prefilled segments.
type smallDisk struct {
	vfs.FS
	free     uint64
	prepared atomic.Int64
}

func (d *smallDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: d.free, TotalBytes: 1 << 40}, nil
}

func (d *smallDisk) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if strings.HasPrefix(d.PathBase(name), preparedPrefix) {
		d.prepared.Add(1)
	}
	return d.FS.Create(name, c)
}

// Prefilling is skipped on a nearly full disk, and the log still works.
func TestSegmentsAreNotPreparedOnAFullDisk(t *testing.T) {
	for _, c := range []struct {
		free uint64
		want bool
	}{
		{free: minFreeSegments * 64 << 10, want: true},
		{free: minFreeSegments*64<<10 - 1, want: false},
		{free: 0, want: false},
	} {
		d := &smallDisk{FS: memfs.New(), free: c.free}
		e := open(t, testConfig(d)) // segments of 64 KiB
		require.Equal(t, c.want, d.prepared.Load() > 0, "%d bytes are free", c.free)
		b := e.NewLogBatch()
		(&logModel{}).step(t, newRand(t), b, 1, 400)
		require.NoError(t, b.Commit(true))
		require.NoError(t, e.Close())
	}
}
