package sim

import (
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/storage/piece"
	"github.com/kvd-io/kvd/test/framework/memfs"
)

// disk is an in-memory file system that can lose power before any operation.
type disk struct {
	vfs.FS
	mem  *memfs.FS
	boot *boot // the process that uses the disk
	mu   struct {
		sync.Mutex
		ops   int       // operations so far
		fails int       // operation at which power fails, or 0
		keep  bool      // whether unsynced data survives the failure
		left  *memfs.FS // disk contents after the failure; nil until then
		wal   walExtent
	}
}

func newDisk(mem *memfs.FS, b *boot) *disk { return &disk{FS: mem, mem: mem, boot: b} }

// image returns the disk contents after a crash. Unsynced data is included only if keep is true.
// Losing just part of it is not simulated, because MemFS picks that part in map iteration order,
// which a seed cannot reproduce.
func image(mem *memfs.FS, keep bool) *memfs.FS {
	if keep {
		return mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(0, 0))})
	}
	return mem.CrashClone(vfs.CrashCloneCfg{})
}

// failIn schedules a power failure before the nth operation from now. Zero cancels it.
func (d *disk) failIn(n int, keep bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.fails, d.mu.keep = 0, keep
	if n > 0 {
		d.mu.fails = d.mu.ops + n
	}
}

// step is called before each mutating operation. A power failure marks the process dead, so nothing
// that it does afterward is observable.
func (d *disk) step() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.ops++
	if d.mu.ops == d.mu.fails && d.mu.left == nil && !d.boot.dead.Swap(true) {
		d.mu.left = image(d.mem, d.mu.keep)
	}
}

// failed returns the disk contents after a power failure, or nil if there was none.
func (d *disk) failed() *memfs.FS {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.left
}

// walExtent describes the WAL segment that was synced last.
type walExtent struct {
	name   string
	synced int
	ends   []int // of each sync
}

// leavesNoTrace reports whether cutting the segment at the given offset removes commits whole.
func (w walExtent) leavesNoTrace(at int) bool { return slices.Contains(w.ends, at) }

func (d *disk) lastWAL() walExtent {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.mu.wal
}

func (d *disk) file(f vfs.File, err error) (vfs.File, error) { return d.namedFile("", f, err) }

func (d *disk) namedFile(name string, f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return &file{File: f, d: d, name: name}, nil
}

func (d *disk) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	d.step()
	f, err := d.FS.Create(name, c)
	return d.namedFile(name, f, err)
}

func (d *disk) Link(oldname, newname string) error {
	d.step()
	return d.FS.Link(oldname, newname)
}

func (d *disk) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return d.file(d.FS.OpenReadWrite(name, c, opts...))
}

func (d *disk) OpenDir(name string) (vfs.File, error) { return d.file(d.FS.OpenDir(name)) }

func (d *disk) Remove(name string) error {
	d.step()
	if isCopy(name) {
		d.boot.n.s.copyRemoved.Store(true)
	}
	return d.FS.Remove(name)
}

func (d *disk) Rename(oldname, newname string) error {
	d.step()
	return d.FS.Rename(oldname, newname)
}

func (d *disk) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	d.step()
	f, err := d.FS.ReuseForWrite(oldname, newname, c)
	return d.namedFile(newname, f, err)
}

type file struct {
	vfs.File
	d       *disk
	name    string
	written int
	ends    []int // of each sync
}

func (f *file) Write(p []byte) (int, error) {
	f.d.step()
	f.written += len(p)
	return f.File.Write(p)
}

// driveLabel starts the labels of the packets that stand for calls to a drive.
const driveLabel = "drive "

func isCopy(name string) bool {
	_, ok := piece.ParseName(path.Base(name))
	return ok
}

// wait lets other events precede a call for the copy of a piece. Other files are used on the simulator's
// goroutine, which must not block.
func (f *file) wait(call string) error {
	if !isCopy(f.name) {
		return nil
	}
	b := f.d.boot
	return b.await(b.ctx, driveLabel+call+" "+path.Base(f.name))
}

func (f *file) WriteAt(p []byte, off int64) (int, error) {
	if err := f.wait("write"); err != nil {
		return 0, err
	}
	f.d.step()
	return f.File.WriteAt(p, off)
}

func (f *file) Sync() error {
	f.d.step()
	return f.File.Sync()
}

func (f *file) SyncTo(length int64) (bool, error) {
	f.d.step()
	return f.File.SyncTo(length)
}

func (f *file) SyncData() error {
	if err := f.wait("sync"); err != nil {
		return err
	}
	f.d.step()
	if strings.Contains(f.name, "/wal/") {
		f.d.mu.Lock()
		f.ends = append(f.ends, f.written)
		f.d.mu.wal = walExtent{f.name, f.written, f.ends}
		f.d.mu.Unlock()
	}
	return f.File.SyncData()
}
