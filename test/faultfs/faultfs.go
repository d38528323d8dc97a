// Package faultfs makes the files of one directory tree fail, as if they were on a bad drive.
package faultfs

import (
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// A Fault is what is wrong with a drive.
type Fault string

// The faults.
const (
	None      Fault = ""
	Full      Fault = "full"      // no space is available, and writes fail
	Slow      Fault = "slow"      // reads, writes and syncs take a second
	Hung      Fault = "hung"      // they wait until the fault changes
	Broken    Fault = "broken"    // they fail
	Unsyncing Fault = "unsyncing" // only syncs fail
	Stale     Fault = "stale"     // reads fail with an error that is no evidence of damage
)

// FS injects a fault into the files whose paths contain a string.
type FS struct {
	vfs.FS
	match string

	mu      sync.Mutex
	fault   Fault
	changed chan struct{}
}

// New wraps fs, with no fault yet.
func New(fs vfs.FS, match string) *FS { return &FS{FS: fs, match: match, changed: make(chan struct{})} }

// Set replaces the fault.
func (fs *FS) Set(f Fault) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.fault = f
	close(fs.changed)
	fs.changed = make(chan struct{})
}

func (fs *FS) current() (Fault, <-chan struct{}) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.fault, fs.changed
}

// enter delays or fails a call. It also fails if the fault is the given one.
func (fs *FS) enter(failing Fault, errno syscall.Errno) error {
	switch fault, changed := fs.current(); fault {
	case Slow:
		time.Sleep(time.Second)
	case Hung:
		<-changed
	case Broken:
		return syscall.EIO
	case failing:
		return errno
	}
	return nil
}

// GetDiskUsage implements vfs.FS.
func (fs *FS) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	if fault, _ := fs.current(); fault == Full && strings.Contains(path, fs.match) {
		return vfs.DiskUsage{}, nil
	}
	return fs.FS.GetDiskUsage(path)
}

// Create implements vfs.FS.
func (fs *FS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(name, c)
	return fs.wrap(name, f), err
}

// Open implements vfs.FS.
func (fs *FS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := fs.FS.Open(name, opts...)
	return fs.wrap(name, f), err
}

func (fs *FS) wrap(name string, f vfs.File) vfs.File {
	if f == nil || !strings.Contains(name, fs.match) {
		return f
	}
	return file{f, fs}
}

type file struct {
	vfs.File
	fs *FS
}

func (f file) ReadAt(p []byte, off int64) (int, error) {
	if err := f.fs.enter(Stale, syscall.ESTALE); err != nil {
		return 0, err
	}
	return f.File.ReadAt(p, off)
}

func (f file) WriteAt(p []byte, off int64) (int, error) {
	if err := f.fs.enter(Full, syscall.ENOSPC); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

func (f file) SyncData() error {
	if err := f.fs.enter(Unsyncing, syscall.EIO); err != nil {
		return err
	}
	return f.File.SyncData()
}
