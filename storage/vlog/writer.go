package vlog

import (
	"bytes"
	"cmp"
	"errors"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/fsutil"
)

// writebackBytes is how much a Writer appends before it starts writeback. This overlaps disk I/O
// with later appends and keeps one large sync from delaying other writers.
const writebackBytes = 512 << 10

// Writer appends payloads to its own segments. It is safe for concurrent use. Errors are permanent,
// because the kernel may have dropped the pages of a failed sync.
type Writer struct {
	l *Log

	mu      sync.Mutex // held across I/O; acquired before Log.mu
	err     error
	file    vfs.File // nil if no segment is open
	number  uint64
	size    int64
	started int64 // offset up to which writeback has started
	dirty   bool
}

// NewWriter returns a writer. The caller must call Seal after the last append.
func (l *Log) NewWriter() *Writer { return &Writer{l: l} }

// Append writes a non-empty payload and returns a pointer, for which the caller owns a reference.
// The pointer must not be stored until Sync or Seal has succeeded.
func (w *Writer) Append(data []byte) (Pointer, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.size >= w.l.segmentBytes {
		w.sealLocked()
	}
	if w.err == nil && w.file == nil {
		w.err = w.create()
	}
	if w.err != nil {
		return Pointer{}, w.err
	}
	p := Pointer{Segment: w.number}.Slice(int(w.size), data)
	if w.file.Fd() == vfs.InvalidFd {
		data = bytes.Clone(data) // unlike OS files, Pebble's in-memory files may modify the buffer
	}
	_, w.err = w.file.Write(data)
	w.size, w.dirty = w.size+int64(len(data)), true
	if w.err == nil && w.size-w.started >= writebackBytes {
		_, w.err = w.file.SyncTo(w.size)
		w.started = w.size
	}
	w.l.mu.Lock()
	defer w.l.mu.Unlock()
	s := w.l.mu.segments[w.number]
	s.size = w.size
	if w.err != nil {
		return Pointer{}, w.err
	}
	s.refs += int64(len(data))
	return p, nil
}

// create starts a segment and makes its directory entry durable.
func (w *Writer) create() error {
	l := w.l
	l.mu.Lock()
	l.mu.newest++
	n, first := l.mu.newest, len(l.mu.segments) == 0
	l.mu.Unlock()
	if first {
		if err := cmp.Or(l.fs.MkdirAll(l.dir, 0o755), fsutil.SyncDir(l.fs, l.fs.PathDir(l.dir))); err != nil {
			return err
		}
	}
	f, err := l.fs.Create(l.path(n), "kvd-value-log")
	if err != nil {
		return err
	}
	if err := fsutil.SyncDir(l.fs, l.dir); err != nil {
		return errors.Join(err, f.Close())
	}
	w.file, w.number = f, n
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.segments[n] = &segment{writing: true}
	return nil
}

// Sync makes all appended payloads durable.
func (w *Writer) Sync() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.syncLocked()
	return w.err
}

func (w *Writer) syncLocked() {
	if w.err == nil && w.dirty {
		w.err = w.file.SyncData()
		w.dirty = false
		w.started = w.size
	}
}

// Seal syncs and closes the current segment, if any. A later Append starts a new one.
func (w *Writer) Seal() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sealLocked()
	return w.err
}

func (w *Writer) sealLocked() {
	if w.file == nil {
		return
	}
	w.syncLocked()
	// Drop the segment from the page cache, which a bulk load would otherwise fill. The data is
	// rarely read from disk: leaders serve new values from the arena, and followers do not read
	// them.
	dropPageCache(w.file)
	w.err = cmp.Or(w.err, w.file.Close())
	w.file = nil
	w.size = 0
	w.started = 0
	w.l.mu.Lock()
	defer w.l.mu.Unlock()
	w.l.mu.segments[w.number].writing = false
}
