package engine

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	preparedPrefix = "prepared-"
	// WAL segments are zero-filled in small, paced writes so as not to delay log syncs. One segment
	// takes about half a second.
	zeroChunk = 128 << 10
	zeroPause = 2 * time.Millisecond
	// maxPrepared limits how many segments a process prefills. After that many, Pebble recycles old
	// segments instead of creating new ones.
	maxPrepared = 8
	// A WAL segment is zero-filled in advance only if the disk has room for minFreeSegments
	// segments.
	minFreeSegments = 4
)

// walFS wraps the file system of Pebble's write-ahead log for two purposes.
//
// First, it zero-fills new segments in the background. Syncing a growing file also writes its
// metadata, while syncing an overwrite does not. Pebble recycles segments for the same reason, but
// it has none to recycle at first. Its reader treats zeros as the end of the log.
//
// Second, it reports write errors to the fail callback and hides them from Pebble, which would
// panic with locks held. Later writes are discarded; every commit checks Engine.failure, so none is
// acknowledged. No further segment is created either, because Pebble tolerates an incomplete
// segment only if it is the last.
type walFS struct {
	vfs.FS
	dir   string
	bytes int64
	fail  func(error)
	dead  atomic.Bool

	wg      sync.WaitGroup
	closing chan struct{}
	mu      struct {
		sync.Mutex
		ready   string // path of a prepared segment, or empty
		running bool
		made    int
		closed  bool
	}
}

// newWALFS removes leftover prefilled segments and synchronously prepares the first one, which
// Pebble needs immediately.
func newWALFS(fs vfs.FS, dir string, bytes int64, fail func(error)) (*walFS, error) {
	w := &walFS{FS: fs, dir: dir, bytes: bytes, fail: fail, closing: make(chan struct{})}
	if err := makeDir(fs, dir); err != nil {
		return nil, err
	}
	names, err := fs.List(dir)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		if strings.HasPrefix(name, preparedPrefix) {
			if err := fs.Remove(fs.PathJoin(dir, name)); err != nil {
				return nil, err
			}
		}
	}
	w.prepareNext(0)
	w.wg.Wait()
	return w, nil
}

// Close stops prefilling and removes the unused segment, if any.
func (w *walFS) Close() error {
	w.mu.Lock()
	w.mu.closed = true
	w.mu.Unlock()
	close(w.closing)
	w.wg.Wait()
	w.mu.Lock()
	ready := w.mu.ready
	w.mu.ready = ""
	w.mu.Unlock()
	if ready == "" {
		return nil
	}
	return w.FS.Remove(ready)
}

func (w *walFS) Unwrap() vfs.FS { return w.FS }

// prepareNext starts prefilling a segment, unless one is ready or in progress.
func (w *walFS) prepareNext(pause time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.bytes <= 0 || w.mu.closed || w.mu.running || w.mu.ready != "" || w.mu.made >= maxPrepared || !w.hasSpace() {
		return
	}
	w.mu.running = true
	w.mu.made++
	path := w.FS.PathJoin(w.dir, fmt.Sprintf("%s%d", preparedPrefix, w.mu.made))
	w.wg.Add(1)
	go func() {
		defer w.wg.Done()
		err := w.fill(path, pause)
		if err != nil {
			// Prefilling is only an optimization, so the error is ignored.
			_ = w.FS.Remove(path)
			path = ""
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		w.mu.running, w.mu.ready = false, path
	}()
}

// hasSpace reports whether the disk can spare a prefilled segment. It returns true if the free
// space is unknown.
func (w *walFS) hasSpace() bool {
	u, err := w.FS.GetDiskUsage(w.dir)
	return err != nil || u.AvailBytes >= uint64(minFreeSegments*w.bytes)
}

func (w *walFS) fill(path string, pause time.Duration) error {
	f, err := w.FS.Create(path, "kvd-wal-prepare")
	if err != nil {
		return err
	}
	timer := time.NewTimer(pause)
	defer timer.Stop()
	for left := w.bytes; left > 0 && err == nil; left -= zeroChunk {
		// Use a new buffer each time, because File.Write may modify it.
		if _, err = f.Write(make([]byte, min(left, zeroChunk))); err != nil {
			break
		}
		if err = f.Sync(); err != nil || pause == 0 {
			continue
		}
		timer.Reset(pause)
		select {
		case <-timer.C:
		case <-w.closing:
			err = ErrClosed
		}
	}
	return errors.Join(err, f.Close())
}

func (w *walFS) take() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	path := w.mu.ready
	w.mu.ready = ""
	return path
}

func isWAL(name string) bool { return strings.HasSuffix(name, ".log") }

func (w *walFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if !isWAL(name) {
		return w.FS.Create(name, c)
	}
	if w.dead.Load() {
		return w.discardFile(), nil
	}
	if f := w.prepared(name, c); f != nil {
		return f, nil
	}
	return w.wrap(w.FS.Create(name, c))
}

// discardFile returns a WAL file that discards all writes.
func (w *walFS) discardFile() vfs.File { return &walFile{File: vfs.NewMemFile(nil), w: w} }

// ReuseForWrite recycles oldname, or substitutes a prefilled segment if oldname is too short. The
// vfs.FS contract allows that.
func (w *walFS) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if w.dead.Load() {
		return w.discardFile(), nil
	}
	if info, err := w.FS.Stat(oldname); err == nil && info.Size() < w.bytes {
		if f := w.prepared(newname, c); f != nil {
			if err := w.FS.Remove(oldname); err != nil {
				w.failed(err)
			}
			return f, nil
		}
	}
	return w.wrap(w.FS.ReuseForWrite(oldname, newname, c))
}

// prepared renames and opens the prefilled segment. It returns nil if there is none.
func (w *walFS) prepared(name string, c vfs.DiskWriteCategory) vfs.File {
	defer w.prepareNext(zeroPause)
	path := w.take()
	if path == "" || w.dead.Load() {
		return nil
	}
	f, err := w.FS.ReuseForWrite(path, name, c)
	if err != nil {
		_ = w.FS.Remove(path) // the caller falls back to an ordinary file and reports disk errors then
		return nil
	}
	return &walFile{File: f, w: w}
}

// OpenDir wraps the WAL directory so that a failed directory sync is handled like a failed WAL
// write.
func (w *walFS) OpenDir(name string) (vfs.File, error) {
	f, err := w.FS.OpenDir(name)
	if err != nil || name != w.dir {
		return f, err
	}
	return &walDirFile{File: f, w: w}, nil
}

func (w *walFS) wrap(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		w.failed(err)
		return w.discardFile(), nil
	}
	return &walFile{File: f, w: w}, nil
}

func (w *walFS) failed(err error) {
	// Record the failure before discarding writes, so that a discarded write is never acknowledged.
	w.fail(fmt.Errorf("engine: writing the log in %s: %w", w.dir, err))
	w.dead.Store(true)
}

// walFile is a WAL segment that reports errors to walFS instead of Pebble.
type walFile struct {
	vfs.File
	w *walFS
}

func (f *walFile) do(op func() error) error {
	if f.w.dead.Load() {
		return nil
	}
	if err := op(); err != nil {
		f.w.failed(err)
	}
	return nil
}

func (f *walFile) Write(p []byte) (int, error) {
	return len(p), f.do(func() error {
		_, err := f.File.Write(p)
		return err
	})
}

func (f *walFile) Sync() error     { return f.do(f.File.Sync) }
func (f *walFile) SyncData() error { return f.do(f.File.SyncData) }

// Preallocate does nothing, because fallocate would not make syncs faster. The first write to a
// preallocated block updates file system metadata, just as extending the file does.
func (f *walFile) Preallocate(int64, int64) error { return nil }

// Close closes the underlying file even after a failure.
func (f *walFile) Close() error {
	if err := f.File.Close(); err != nil && !f.w.dead.Load() {
		f.w.failed(err)
	}
	return nil
}

type walDirFile struct {
	vfs.File
	w *walFS
}

func (f *walDirFile) Sync() error {
	if f.w.dead.Load() {
		return nil
	}
	if err := f.File.Sync(); err != nil {
		f.w.failed(err)
	}
	return nil
}
