// Package vlog stores large payloads in append-only segment files.
//
// A segment has no framing and is never scanned. A Pointer holds a payload's location and checksum,
// so a pointer can also address part of an earlier payload without copying it.
//
// The log counts the referenced bytes of each segment in memory. After Open, the caller restores
// the counts from the pointers that it had stored, and can use the log meanwhile. From then on, a
// segment that has no references and no Writer is dead and can never be referenced again.
//
// This package is not public: it may change in any release.
package vlog

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"
)

const suffix = ".vlog"

// ErrCorrupt means that a payload is missing, truncated or does not match its checksum.
var ErrCorrupt = errors.New("damaged value log segment")

// Log is a directory of segments. It is safe for concurrent use.
type Log struct {
	fs           vfs.FS
	dir          string
	segmentBytes int64

	mu struct {
		sync.Mutex
		segments map[uint64]*segment
		newest   uint64 // highest segment number assigned
		releases uint64 // logical clock that advances whenever a segment becomes unused
		holds    map[*Hold]struct{}
		restored bool // before Restore, the counts are changes since Open and may be negative
	}
}

type segment struct {
	size       int64
	refs       int64  // referenced bytes
	writing    bool   // a Writer has the segment open
	releasedAt uint64 // value of the releases counter when the segment last became unused
}

func (s *segment) dead() bool { return s.refs == 0 && !s.writing }

// Open opens the log in dir, which is created by the first append. Writers start a new segment
// after segmentBytes. Existing segments are never appended to, because their tails may be torn.
func Open(f vfs.FS, dir string, segmentBytes int64) (*Log, error) {
	l := &Log{fs: f, dir: dir, segmentBytes: segmentBytes}
	l.mu.segments = map[uint64]*segment{}
	l.mu.holds = map[*Hold]struct{}{}
	names, err := f.List(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, name := range names {
		n, err := strconv.ParseUint(strings.TrimSuffix(name, suffix), 10, 64)
		if err != nil || f.PathJoin(dir, name) != l.path(n) {
			continue
		}
		info, err := f.Stat(l.path(n))
		if err != nil {
			return nil, err
		}
		l.mu.segments[n] = &segment{size: info.Size()}
		l.mu.newest = max(l.mu.newest, n)
	}
	return l, nil
}

func (l *Log) path(n uint64) string { return l.fs.PathJoin(l.dir, fmt.Sprintf("%08d%s", n, suffix)) }

// Read appends the verified payload at p to dst. The caller must have a reference or a Hold.
func (l *Log) Read(dst []byte, p Pointer) ([]byte, error) {
	start := len(dst)
	dst = slices.Grow(dst, int(p.Length))[:start+int(p.Length)]
	if err := l.ReadUnverified(dst[start:], p); err != nil {
		return nil, err
	}
	if xxh3.Hash(dst[start:]) != p.Sum {
		return nil, l.mismatch(p)
	}
	return dst, nil
}

// ReadUnverified is like Read, but fills dst, which has the length of the payload, and leaves it to the
// caller to check p.Sum.
func (l *Log) ReadUnverified(dst []byte, p Pointer) error {
	// Opening the file costs little compared with the read, and keeps the number of descriptors
	// independent of the size of the log.
	f, err := l.fs.Open(l.path(p.Segment))
	if errors.Is(err, fs.ErrNotExist) {
		return l.missing(p.Segment)
	}
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }() // the file was only read, so the error does not matter
	n, err := f.ReadAt(dst, int64(p.Offset))
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if n != int(p.Length) {
		return l.mismatch(p)
	}
	return nil
}

func (l *Log) mismatch(p Pointer) error {
	return fmt.Errorf("%w %s: checksum mismatch in %d bytes at offset %d",
		ErrCorrupt, l.path(p.Segment), p.Length, p.Offset)
}

func (l *Log) missing(n uint64) error {
	return fmt.Errorf("%w %s: file is missing", ErrCorrupt, l.path(n))
}

// Restore adds the references that were stored when the log was opened. Until it has succeeded, no
// segment is deleted. It fails like Retain.
func (l *Log) Restore(refs Refs) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.retainLocked(refs); err != nil {
		return err
	}
	l.mu.restored = true
	// Existing holds may cover payloads that were released in the meantime.
	l.mu.releases++
	for _, s := range l.mu.segments {
		s.releasedAt = l.mu.releases
	}
	return nil
}

// Retain adds references. After Restore, the segments must already be referenced. If a segment does
// not exist, Retain adds nothing and returns ErrCorrupt.
func (l *Log) Retain(refs Refs) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.retainLocked(refs)
}

func (l *Log) retainLocked(refs Refs) error {
	for n := range refs {
		if l.mu.segments[n] == nil {
			return l.missing(n)
		}
	}
	for n, bytes := range refs {
		l.mu.segments[n].refs += bytes
	}
	return nil
}

// Release drops references. The caller must first remove the corresponding pointers from wherever
// it has stored them, so that no new reader can find them.
func (l *Log) Release(refs Refs) {
	if len(refs) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for n, bytes := range refs {
		s := l.mu.segments[n]
		if l.mu.restored && (s == nil || s.refs < bytes) {
			panic(fmt.Sprintf("vlog: release of %d unreferenced bytes in segment %d", bytes, n))
		}
		if s == nil {
			continue // the file is missing, so Restore will fail
		}
		s.refs -= bytes
		if s.refs == 0 {
			l.mu.releases++
			s.releasedAt = l.mu.releases
		}
	}
}

// A Hold keeps payloads readable for a reader that has no references of its own.
type Hold struct {
	l                *Log
	releases, newest uint64
}

// Hold keeps every payload that is referenced now or later from being deleted, until the returned
// Hold is released.
func (l *Log) Hold() *Hold {
	l.mu.Lock()
	defer l.mu.Unlock()
	h := &Hold{l: l, releases: l.mu.releases, newest: math.MaxUint64}
	l.mu.holds[h] = struct{}{}
	return h
}

// Freeze stops the hold from protecting segments that are created later. A long-lived reader calls
// it once it can no longer see new writes, to bound the disk space that it retains.
func (h *Hold) Freeze() {
	h.l.mu.Lock()
	defer h.l.mu.Unlock()
	h.newest = h.l.mu.newest
}

// Release ends the hold.
func (h *Hold) Release() {
	h.l.mu.Lock()
	defer h.l.mu.Unlock()
	delete(h.l.mu.holds, h)
}

// Segment describes a segment file.
type Segment struct {
	Number  uint64
	Size    int64
	Refs    int64 // referenced bytes, after Restore; overlapping pointers are each counted
	Writing bool  // a Writer still has the segment open
}

// Segments returns all segments, oldest first.
func (l *Log) Segments() []Segment {
	l.mu.Lock()
	all := make([]Segment, 0, len(l.mu.segments))
	for n, s := range l.mu.segments {
		all = append(all, Segment{Number: n, Size: s.size, Refs: s.refs, Writing: s.writing})
	}
	l.mu.Unlock()
	slices.SortFunc(all, func(a, b Segment) int { return cmp.Compare(a.Number, b.Number) })
	return all
}

// Purge deletes the unreferenced segments that no Hold protects and returns their total size. If
// there are any, it first calls the persist function, which must make the removal of all released
// pointers durable. Calls must not overlap.
func (l *Log) Purge(persist func() error) (freed int64, err error) {
	dead, hasNewest := l.purgeable()
	if len(dead) == 0 {
		return 0, nil
	}
	if err := persist(); err != nil {
		return 0, err
	}
	if hasNewest {
		// Create an empty segment before deleting the newest one. Open continues numbering from the
		// highest segment on disk, so a restart would otherwise reuse the deleted number, and a
		// stale pointer could address new data.
		w := l.NewWriter()
		if err := errors.Join(w.create(), w.CloseSegment()); err != nil {
			return 0, err
		}
	}
	for _, n := range dead {
		// The directory is not synced: a segment that reappears after a crash is purged again.
		if err := l.fs.Remove(l.path(n)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return freed, err
		}
		l.mu.Lock()
		freed += l.mu.segments[n].size
		delete(l.mu.segments, n)
		l.mu.Unlock()
	}
	return freed, nil
}

// purgeable returns the segments to delete and reports whether they include the newest one.
func (l *Log) purgeable() (dead []uint64, hasNewest bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.mu.restored {
		return nil, false
	}
	var newest uint64 // unlike mu.newest, this excludes files that are still being created
	for n := range l.mu.segments {
		newest = max(newest, n)
	}
	for n, s := range l.mu.segments {
		if s.dead() && (n < newest || s.size > 0) && !l.heldLocked(n, s) {
			dead = append(dead, n)
		}
	}
	slices.Sort(dead)
	return dead, slices.Contains(dead, newest)
}

func (l *Log) heldLocked(n uint64, s *segment) bool {
	for h := range l.mu.holds {
		if h.releases < s.releasedAt && n <= h.newest {
			return true
		}
	}
	return false
}
