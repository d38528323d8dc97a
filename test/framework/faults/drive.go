//go:build chaos

package faults

import (
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/test/framework/faultfs"
)

// slowDriveDelay is long enough for the disk tier to give up on a drive, but not on a single read.
const slowDriveDelay = 700 * time.Millisecond

// Drive wraps the file system of the disk tier and injects Config.Drive.
type Drive struct{ *faultfs.FS }

// NewDrive wraps fs with no fault enabled.
func NewDrive(fs vfs.FS) *Drive {
	d := &Drive{faultfs.New(fs, "")}
	d.Delay = slowDriveDelay
	return d
}

// GetDiskUsage implements vfs.FS. It is delayed and fails like a read, so that the disk tier notices
// the fault of an idle drive.
func (d *Drive) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	fault, err := d.Enter()
	if err != nil {
		return vfs.DiskUsage{}, err
	}
	usage, err := d.FS.FS.GetDiskUsage(path)
	if fault == faultfs.Full {
		usage.AvailBytes = 0
	}
	return usage, err
}
