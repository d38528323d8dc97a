// Package memfs provides an in-memory Pebble file system for simulating crashes.
package memfs

import (
	"io"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// FS is a vfs.MemFS whose CrashClone is safe to call concurrently with other operations. In Pebble
// v2.1.7, Link, Lock and ReuseForWrite acquire a read lock recursively, which deadlocks if
// CrashClone requests the write lock in between.
type FS struct {
	*vfs.MemFS
	cloneMu sync.RWMutex // keeps CrashClone from running during Link, Lock and ReuseForWrite
}

// New returns an empty file system.
func New() *FS { return &FS{MemFS: vfs.NewCrashableMem()} }

// CrashClone returns a copy of the file system as it would be after a crash.
func (f *FS) CrashClone(cfg vfs.CrashCloneCfg) *FS {
	f.cloneMu.Lock()
	defer f.cloneMu.Unlock()
	return &FS{MemFS: f.MemFS.CrashClone(cfg)}
}

func (f *FS) Link(oldname, newname string) error {
	f.cloneMu.RLock()
	defer f.cloneMu.RUnlock()
	return f.MemFS.Link(oldname, newname)
}

func (f *FS) Lock(name string) (io.Closer, error) {
	f.cloneMu.RLock()
	defer f.cloneMu.RUnlock()
	return f.MemFS.Lock(name)
}

func (f *FS) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f.cloneMu.RLock()
	defer f.cloneMu.RUnlock()
	return f.MemFS.ReuseForWrite(oldname, newname, c)
}
