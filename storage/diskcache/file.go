package diskcache

import (
	"cmp"
	"io/fs"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// A dataFile is the data file of a segment. It may be closed during reads, which vfs.File does not
// allow.
//
// The file stays open if Config.MaxOpenFiles allows that when its segment is created or loaded.
// Otherwise each access opens it. Jobs read their samples in random order, so closing the least
// recently used file instead would not save any opens.
type dataFile struct {
	fs        vfs.FS
	path      string
	openFiles *semaphore.Weighted
	file      vfs.File // nil unless the file stays open
	async     bool     // the file may be read with readAtOnce

	mu      sync.Mutex
	readers int
	closed  bool
}

// adopt takes ownership of the newly opened file.
func (f *dataFile) adopt(file vfs.File) error {
	if !f.openFiles.TryAcquire(1) {
		return file.Close()
	}
	f.file = file
	// Another FS may wrap the file's methods, which reading from its descriptor would bypass.
	f.async = fsutil.SetDirect(file, true) && f.fs == fsutil.Private && canReadAtOnce()
	return nil
}

// readAt fills buf. The caller must have acquired the file.
func (f *dataFile) readAt(buf []byte, offset int64) (err error) {
	file := f.file
	if file == nil {
		if file, err = f.fs.Open(f.path); err != nil {
			return err
		}
		defer file.Close()
		fsutil.SetDirect(file, true)
	}
	_, err = file.ReadAt(buf, offset)
	return err
}

// writeAt writes buffers back to back. It must be called on the drive's writer goroutine.
func (f *dataFile) writeAt(buffers [][]byte, offset int64) (err error) {
	file := f.file
	if file == nil {
		if file, err = f.fs.OpenReadWrite(f.path, vfs.WriteCategoryUnspecified); err != nil {
			return err
		}
		defer func() { err = cmp.Or(err, file.Close()) }()
		fsutil.SetDirect(file, true)
	}
	written := 0
	if f.fs == fsutil.Private { // as in adopt
		if written, err = writeAtOnce(file.Fd(), buffers, offset); err != nil {
			return &fs.PathError{Op: "write", Path: f.path, Err: err}
		}
	}
	for _, b := range buffers {
		skip := min(written, len(b))
		if skip < len(b) {
			if _, err := file.WriteAt(b[skip:], offset+int64(skip)); err != nil {
				return err
			}
		}
		written -= skip
		offset += int64(len(b))
	}
	return nil
}

// acquire keeps the file from being closed until release is called. It returns false if the file is
// closed.
func (f *dataFile) acquire() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.closed {
		f.readers++
	}
	return !f.closed
}

func (f *dataFile) release() {
	f.mu.Lock()
	f.readers--
	last := f.closed && f.readers == 0
	f.mu.Unlock()
	if last {
		_ = f.closeNow()
	}
}

// Close closes the file, or leaves that to the last read in flight. It must be called only once.
func (f *dataFile) Close() error {
	f.mu.Lock()
	f.closed = true
	idle := f.readers == 0
	f.mu.Unlock()
	if !idle {
		return nil
	}
	return f.closeNow()
}

func (f *dataFile) closeNow() error {
	if f.file == nil {
		return nil
	}
	defer f.openFiles.Release(1)
	return f.file.Close()
}
