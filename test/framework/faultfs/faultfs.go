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
	Slow      Fault = "slow"      // reads, writes and syncs take FS.Delay
	Hung      Fault = "hung"      // they wait until the fault changes
	Broken    Fault = "broken"    // they fail
	Unsyncing Fault = "unsyncing" // only syncs fail
	Stale     Fault = "stale"     // reads fail with an error that is no evidence of damage
	Wrong     Fault = "wrong"     // reads flip bits
)

// FS injects a fault into the files whose paths contain a string.
type FS struct {
	vfs.FS
	Delay time.Duration // of Slow; a second unless it is changed before use
	match string

	mu      sync.Mutex
	fault   Fault
	changed chan struct{}
}

// New wraps fs, with no fault yet.
func New(fs vfs.FS, match string) *FS {
	return &FS{FS: fs, Delay: time.Second, match: match, changed: make(chan struct{})}
}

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

// Enter delays or fails a call. It returns the current fault, for those that affect only some calls.
func (fs *FS) Enter() (Fault, error) {
	fault, changed := fs.current()
	switch fault {
	case Slow:
		time.Sleep(fs.Delay)
	case Hung:
		<-changed
	case Broken:
		return fault, syscall.EIO
	}
	return fault, nil
}

// enterUnless is like Enter, but also fails if the fault is the given one.
func (fs *FS) enterUnless(failing Fault, errno syscall.Errno) (Fault, error) {
	fault, err := fs.Enter()
	if fault == failing {
		return fault, errno
	}
	return fault, err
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
	fault, err := f.fs.enterUnless(Stale, syscall.ESTALE)
	if err != nil {
		return 0, err
	}
	n, err := f.File.ReadAt(p, off)
	if fault == Wrong {
		for i := 100; i < n; i += 200 { // often spares a record's header, so that its data is checked
			p[i] ^= 1
		}
	}
	return n, err
}

func (f file) WriteAt(p []byte, off int64) (int, error) {
	if _, err := f.fs.enterUnless(Full, syscall.ENOSPC); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

func (f file) SyncData() error {
	if _, err := f.fs.enterUnless(Unsyncing, syscall.EIO); err != nil {
		return err
	}
	return f.File.SyncData()
}
