//go:build chaos

package faults

import (
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// slowDriveDelay is long enough for the disk tier to give up on a drive, but not on a single read.
const slowDriveDelay = 700 * time.Millisecond

// Drive wraps the file system of the disk tier and injects Config.Drive.
type Drive struct {
	vfs.FS

	mu struct {
		sync.Mutex
		fault   DriveFault
		changed chan struct{} // closed when the fault changes
	}
}

// NewDrive wraps fs with no fault enabled.
func NewDrive(fs vfs.FS) *Drive {
	d := &Drive{FS: fs}
	d.mu.changed = make(chan struct{})
	return d
}

func (d *Drive) configure(fault DriveFault) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if fault != d.mu.fault {
		d.mu.fault = fault
		close(d.mu.changed)
		d.mu.changed = make(chan struct{})
	}
}

// enter delays or fails a call. It returns the current fault, for those that alter results.
func (d *Drive) enter() (DriveFault, error) {
	d.mu.Lock()
	fault := d.mu.fault
	changed := d.mu.changed
	d.mu.Unlock()
	switch fault {
	case DriveHung:
		<-changed
	case DriveSlow:
		time.Sleep(slowDriveDelay)
	case DriveBroken:
		return fault, syscall.EIO
	}
	return fault, nil
}

// GetDiskUsage implements vfs.FS.
func (d *Drive) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	fault, err := d.enter()
	if err != nil {
		return vfs.DiskUsage{}, err
	}
	usage, err := d.FS.GetDiskUsage(path)
	if fault == DriveFull {
		usage.AvailBytes = 0
	}
	return usage, err
}

// Create implements vfs.FS.
func (d *Drive) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return d.wrap(d.FS.Create(name, c))
}

// Open implements vfs.FS.
func (d *Drive) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	return d.wrap(d.FS.Open(name, opts...))
}

func (d *Drive) wrap(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return driveFile{f, d}, nil
}

type driveFile struct {
	vfs.File
	drive *Drive
}

func (f driveFile) ReadAt(p []byte, off int64) (int, error) {
	fault, err := f.drive.enter()
	if err != nil {
		return 0, err
	}
	n, err := f.File.ReadAt(p, off)
	if fault == DriveWrong {
		for i := 100; i < n; i += 200 { // often spares a record's header, so that its data is checked
			p[i] ^= 1
		}
	}
	return n, err
}

func (f driveFile) WriteAt(p []byte, off int64) (int, error) {
	fault, err := f.drive.enter()
	if fault == DriveFull {
		err = syscall.ENOSPC
	}
	if err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}
