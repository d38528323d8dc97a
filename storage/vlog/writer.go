package vlog

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

// Writer appends payloads to its own segments. It is safe for concurrent use. Errors are permanent,
// because the kernel may have dropped the pages of a failed sync.
type Writer struct {
	l *Log

	mu     sync.Mutex // held across I/O; acquired before Log.mu
	err    error
	file   *segmentFile // nil if no segment is open
	number uint64
}

// NewWriter returns a writer. The caller must call CloseSegment after the last append.
func (l *Log) NewWriter() *Writer { return &Writer{l: l} }

// Append writes a non-empty payload and returns a pointer, for which the caller owns a reference.
// The pointer must not be stored or read until Sync or CloseSegment has succeeded.
func (w *Writer) Append(data []byte) (Pointer, error) {
	// A payload starts before segmentBytes, and a Pointer must be able to address all of it.
	if limit := math.MaxUint32 - w.l.segmentBytes; int64(len(data)) > limit {
		return Pointer{}, fmt.Errorf("append to the value log: the payload has %d bytes, but the limit is %d",
			len(data), limit)
	}
	sum := xxh3.Hash(data)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.file != nil && w.file.size >= w.l.segmentBytes {
		w.closeSegmentLocked()
	}
	if w.err == nil && w.file == nil {
		w.err = w.create()
	}
	if w.err != nil {
		return Pointer{}, w.err
	}
	p := Pointer{Segment: w.number, Offset: uint32(w.file.size), Length: uint32(len(data)), Sum: sum}
	w.err = w.file.append(data)
	w.l.mu.Lock()
	defer w.l.mu.Unlock()
	s := w.l.mu.segments[w.number]
	s.size = w.file.size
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
	w.file = newSegmentFile(f)
	w.number = n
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
	if w.err != nil || w.file == nil {
		return
	}
	w.err = w.file.sync()
	w.l.mu.Lock()
	defer w.l.mu.Unlock()
	w.l.mu.segments[w.number].size = w.file.size
}

// CloseSegment syncs and closes the current segment, if any. A later Append starts a new one.
func (w *Writer) CloseSegment() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.closeSegmentLocked()
	return w.err
}

func (w *Writer) closeSegmentLocked() {
	if w.file == nil {
		return
	}
	w.syncLocked()
	w.err = cmp.Or(w.err, w.file.close())
	w.file = nil
	w.l.mu.Lock()
	defer w.l.mu.Unlock()
	w.l.mu.segments[w.number].writing = false
}
