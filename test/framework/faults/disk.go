//go:build chaos

package faults

import (
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Disk wraps a file system and injects the faults selected by a Config.
type Disk struct {
	vfs.FS

	mu struct {
		sync.Mutex
		cfg     Config
		left    int64
		changed chan struct{} // closed when the configuration changes
	}
	slowed, stalled, failed, refused atomic.Uint64
}

// NewDisk wraps fs with no faults enabled.
func NewDisk(fs vfs.FS) *Disk {
	d := &Disk{FS: fs}
	d.mu.changed = make(chan struct{})
	return d
}

func (d *Disk) configure(cfg Config) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.cfg, d.mu.left = cfg, cfg.Left
	close(d.mu.changed)
	d.mu.changed = make(chan struct{})
}

// delay sleeps for the configured latency, or until the configuration changes.
func (d *Disk) delay() {
	d.mu.Lock()
	slow, changed := d.mu.cfg.Slow, d.mu.changed
	d.mu.Unlock()
	if slow <= 0 {
		return
	}
	d.slowed.Add(1)
	t := time.NewTimer(slow)
	defer t.Stop()
	select {
	case <-t.C:
	case <-changed:
	}
}

// sync injects the faults configured for sync operations.
func (d *Disk) sync() error {
	d.delay()
	for hung := false; ; hung = true {
		d.mu.Lock()
		stall := d.mu.cfg.StallSync
		fail := d.mu.cfg.FailSync
		changed := d.mu.changed
		d.mu.Unlock()
		switch {
		case fail:
			d.failed.Add(1)
			return fmt.Errorf("faults: sync: %w", syscall.EIO)
		case !stall:
			return nil
		}
		if !hung {
			d.stalled.Add(1)
		}
		<-changed
	}
}

// reserve accounts for a file growing by n bytes. It returns ENOSPC if they do not fit.
func (d *Disk) reserve(n int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.mu.cfg.Full || n <= 0 {
		return nil
	}
	if d.mu.left < n {
		d.refused.Add(1)
		return fmt.Errorf("faults: write: %w", syscall.ENOSPC)
	}
	d.mu.left -= n
	return nil
}

// blockBytes is how much of the simulated free disk space a new file uses.
const blockBytes = 4096

// Create implements vfs.FS.
func (d *Disk) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := d.reserve(blockBytes); err != nil {
		return nil, err
	}
	return d.wrap(d.FS.Create(name, c))
}

// OpenReadWrite implements vfs.FS.
func (d *Disk) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return d.wrap(d.FS.OpenReadWrite(name, c, opts...))
}

// ReuseForWrite implements vfs.FS.
func (d *Disk) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return d.wrap(d.FS.ReuseForWrite(oldname, newname, c))
}

// Remove implements vfs.FS.
func (d *Disk) Remove(name string) error {
	info, serr := d.FS.Stat(name)
	err := d.FS.Remove(name)
	if err == nil && serr == nil {
		d.mu.Lock()
		d.mu.left += info.Size()
		d.mu.Unlock()
	}
	return err
}

// Open implements vfs.FS.
func (d *Disk) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	return d.wrap(d.FS.Open(name, opts...))
}

// OpenDir implements vfs.FS.
func (d *Disk) OpenDir(name string) (vfs.File, error) { return d.wrap(d.FS.OpenDir(name)) }

// GetDiskUsage implements vfs.FS.
func (d *Disk) GetDiskUsage(path string) (vfs.DiskUsage, error) {
	u, err := d.FS.GetDiskUsage(path)
	d.mu.Lock()
	defer d.mu.Unlock()
	if err == nil && d.mu.cfg.Full {
		u.AvailBytes = min(u.AvailBytes, uint64(d.mu.left))
	}
	return u, err
}

// Unwrap implements vfs.FS.
func (d *Disk) Unwrap() vfs.FS { return d.FS }

func (d *Disk) wrap(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	w := &file{File: f, d: d}
	if info, err := f.Stat(); err == nil {
		w.size = info.Size()
	}
	return w, nil
}

// file injects faults into an open file. Writes must not be concurrent.
type file struct {
	vfs.File
	d        *Disk
	at, size int64 // offset of the next Write, and file size
}

func (f *file) Write(p []byte) (int, error) {
	f.d.delay()
	if err := f.d.reserve(f.at + int64(len(p)) - f.size); err != nil {
		return 0, err
	}
	n, err := f.File.Write(p)
	f.at += int64(n)
	f.size = max(f.size, f.at)
	return n, err
}

func (f *file) WriteAt(p []byte, off int64) (int, error) {
	f.d.delay()
	if err := f.d.reserve(off + int64(len(p)) - f.size); err != nil {
		return 0, err
	}
	n, err := f.File.WriteAt(p, off)
	f.size = max(f.size, off+int64(n))
	return n, err
}

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	f.d.delay()
	return f.File.ReadAt(p, off)
}

func (f *file) Sync() error {
	if err := f.d.sync(); err != nil {
		return err
	}
	return f.File.Sync()
}

func (f *file) SyncData() error {
	if err := f.d.sync(); err != nil {
		return err
	}
	return f.File.SyncData()
}

func (f *file) SyncTo(length int64) (fullSync bool, err error) {
	if err := f.d.sync(); err != nil {
		return false, err
	}
	return f.File.SyncTo(length)
}
