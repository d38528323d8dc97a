package direct

import (
	"context"
	"io/fs"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/origin"
)

// minFreeSpool is the space in bytes that a sentSpool leaves free on its volume. Few files are ever
// rewound, so their copies must not take the space that other writes need.
const minFreeSpool = 1 << 30

// A sentSpool keeps the parts that a Stream has sent in a local file, at their offsets in the object.
// A bucket does not return the parts of an unfinished upload, and a program does not announce that
// it will go back to them. For example, ffmpeg opens a video only for writing, and at the end moves
// all of it to make room for an index. The spool also lets a Stream begin again after [origin.ErrOvertaken].
//
// The spool is of use only if it has every part, so it discards them all if one cannot be added. That
// is not an error. It is safe for concurrent use, and a nil sentSpool has no parts.
type sentSpool struct {
	dir   string
	limit int64 // on the size of the object, in bytes

	mu        sync.Mutex
	file      *os.File // nil before the first part, and once the parts are discarded
	discarded bool
}

// add stores a part whose bytes are still in its buffer.
func (s *sentSpool) add(p *streamPart) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.discarded {
		return
	}
	if !s.hasRoomFor(p) || s.writeLocked(p) != nil {
		s.discardLocked()
	}
}

func (s *sentSpool) hasRoomFor(p *streamPart) bool {
	var volume unix.Statfs_t
	if p.Offset+p.Size > s.limit || unix.Statfs(s.dir, &volume) != nil {
		return false
	}
	return volume.Bavail*uint64(volume.Bsize) >= uint64(minFreeSpool+p.Size)
}

func (s *sentSpool) writeLocked(p *streamPart) (err error) {
	if s.file == nil {
		if s.file, err = origin.CreateSpoolFile(s.dir); err != nil {
			return err
		}
	}
	for off := int64(0); off < p.Size; {
		data, err := p.buffer.from(off)
		if err != nil {
			return err
		}
		if _, err := s.file.WriteAt(data, p.Offset+off); err != nil {
			return err
		}
		off += int64(len(data))
	}
	return nil
}

// isComplete reports whether parts were added, and the spool has them all.
func (s *sentSpool) isComplete() bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.file != nil
}

// readAt fills buf with the bytes at off, which must be in a part that was added.
func (s *sentSpool) readAt(buf []byte, off int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.file == nil {
		return fs.ErrClosed
	}
	_, err := s.file.ReadAt(buf, off)
	return spoolError(err)
}

// contentOf returns the bytes of a part that was added.
func (s *sentSpool) contentOf(p *streamPart) origin.Content {
	return origin.LoadedBy(p.Size, func(_ context.Context, off, n int64) ([][]byte, func(), error) {
		data := make([]byte, min(n, spoolReadSize))
		return [][]byte{data}, nil, s.readAt(data, p.Offset+off)
	})
}

// discard releases the spool's disk space, and makes it ignore later parts. It can be repeated.
func (s *sentSpool) discard() {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.discardLocked()
}

func (s *sentSpool) discardLocked() {
	s.discarded = true
	if s.file != nil {
		_ = s.file.Close() // its bytes are not needed
		s.file = nil
	}
}
