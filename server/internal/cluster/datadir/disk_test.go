package datadir

import (
	"math"
	"os"
	"path/filepath"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

const mib = 1 << 20

// fakeDisk is a file system that reports a fixed amount of free space.
type fakeDisk struct {
	vfs.FS
	free uint64
	err  error
}

func (f *fakeDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: f.free}, f.err
}

func TestDiskMonitorThresholds(t *testing.T) {
	disk := &fakeDisk{}
	const minFree = 100 * mib // Writes resume above one and a half times as much.
	d := NewDiskMonitor(disk, "/data", minFree)
	for _, step := range []struct {
		name                             string
		freeMiB                          uint64
		err                              error
		low, readOnly, critical, changed bool
	}{
		{name: "plenty", freeMiB: 1000},
		{name: "at the minimum", freeMiB: 100, low: true},
		{name: "below the minimum", freeMiB: 99, low: true, readOnly: true, changed: true},
		{name: "nearly full", freeMiB: 10, low: true, readOnly: true, critical: true},
		{name: "not yet enough to resume", freeMiB: 150, low: true, readOnly: true},
		{name: "error while read-only", err: os.ErrNotExist, low: true, readOnly: true},
		{name: "enough to resume", freeMiB: 151, changed: true},
		{name: "shrinks but stays above the minimum", freeMiB: 125},
		{name: "error while writable", err: os.ErrNotExist},
		{name: "full", freeMiB: 0, low: true, readOnly: true, critical: true, changed: true},
	} {
		disk.free, disk.err = step.freeMiB*mib, step.err
		changed, err := d.Refresh()
		require.ErrorIs(t, err, step.err)
		require.Equal(t, []bool{step.low, step.readOnly, step.critical, step.changed},
			[]bool{d.Low(), d.ReadOnlyReason() != "", d.Critical(), changed}, step.name)
	}
	require.Regexp(t, "/data.* 0 MiB.* 150 MiB", d.ReadOnlyReason())
	require.NotContains(t, d.ReadOnlyReason(), "delet", "deletes are rejected too")

	disk.free = 40 * mib
	_, err := d.Refresh()
	require.NoError(t, err)
	require.Regexp(t, " 40 MiB.*enlarge the volume.*deleting keys", d.ReadOnlyReason())
}

func TestDiskMonitorReplicaSpace(t *testing.T) {
	disk := &fakeDisk{}
	d := NewDiskMonitor(disk, "/data", 100*mib)
	for freeMiB, availableMiB := range map[uint64]uint64{0: 0, 100: 0, 150: 0, 151: 1, 1000: 850} {
		disk.free = freeMiB * mib
		require.Equal(t, availableMiB*mib, d.Available())
		require.Equal(t, availableMiB == 0, d.FullReason() != "")
		require.Empty(t, d.ReadOnlyReason(), "only Refresh changes the mode")
	}
	disk.free = 20 * mib
	require.Regexp(t, `/data.* 20 MiB.* 150 MiB \(1.5 times --min-free-disk\).*enlarge the volume`, d.FullReason())

	disk.err = os.ErrNotExist
	require.Empty(t, d.FullReason())
	require.Equal(t, uint64(math.MaxUint64), d.Available())
	disk.err = nil
	_, err := d.Refresh()
	require.NoError(t, err)
	disk.err = os.ErrNotExist
	require.Equal(t, d.ReadOnlyReason(), d.FullReason())
	require.Zero(t, d.Available())
}

func TestDiskMonitorOnHost(t *testing.T) {
	changed, err := NewDiskMonitor(vfs.Default, t.TempDir(), 1).Refresh()
	require.NoError(t, err)
	require.False(t, changed)
	_, err = NewDiskMonitor(vfs.Default, filepath.Join(t.TempDir(), "missing"), 1).Refresh()
	require.Error(t, err)
}

func TestAdmitsAppend(t *testing.T) {
	disk := &fakeDisk{}
	d := NewDiskMonitor(disk, "/data", 200*mib)
	admits := func(freeMiB uint64, size, queued int64) bool {
		disk.free = freeMiB * mib
		_, err := d.Refresh()
		require.NoError(t, err)
		return d.AdmitsAppend(size, queued)
	}
	require.True(t, admits(110, mib, 9*mib))
	require.False(t, admits(110, mib, 10*mib))
	require.True(t, admits(40, 100, 0), "deletes commit for as long as leaders accept them")
	require.False(t, admits(20, 100, 0))
}
