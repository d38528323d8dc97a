// Package memfs is Pebble's file system in memory with crash copies, for tests and the
// simulator.
package memfs

import (
	"io"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// FS is a crashable vfs.MemFS of which a crash copy may be taken while it is in use. With
// MemFS itself (v2.1.7) that hangs now and then: CrashClone takes a lock for writing which
// Link, Lock and ReuseForWrite each take twice for reading, and between the two of one
// goroutine the copy of another waits for the first, and the second for the copy.
type FS struct {
	*vfs.MemFS
	twice sync.RWMutex // held shared by what takes MemFS's lock twice
}

// New is empty.
func New() *FS { return &FS{MemFS: vfs.NewCrashableMem()} }

// CrashClone is what a crash now would leave; see vfs.MemFS.
func (f *FS) CrashClone(cfg vfs.CrashCloneCfg) *FS {
	f.twice.Lock()
	defer f.twice.Unlock()
	return &FS{MemFS: f.MemFS.CrashClone(cfg)}
}

func (f *FS) Link(oldname, newname string) error {
	f.twice.RLock()
	defer f.twice.RUnlock()
	return f.MemFS.Link(oldname, newname)
}

func (f *FS) Lock(name string) (io.Closer, error) {
	f.twice.RLock()
	defer f.twice.RUnlock()
	return f.MemFS.Lock(name)
}

func (f *FS) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f.twice.RLock()
	defer f.twice.RUnlock()
	return f.MemFS.ReuseForWrite(oldname, newname, c)
}
