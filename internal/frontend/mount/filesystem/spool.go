package filesystem

import (
	"fmt"
	"os"
	"slices"
	"sort"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"
)

// spanOverhead is an allowance in bytes for partly used disk blocks. Each contiguous range of
// writes that is buffered on the local disk counts as its length plus spanOverhead toward
// Config.SpoolBytes.
const spanOverhead = 4096

// A spoolArea is the local directory that buffers non-sequential writes until their files are
// committed, and enforces the limit on their total size. It is safe for concurrent use.
type spoolArea struct {
	dir   string
	limit int64
	used  atomic.Int64
}

// charge counts n more bytes toward the limit on local disk space for writes, or returns ENOSPC if
// they do not fit. A negative n releases space and always succeeds.
func (a *spoolArea) charge(n int64) error {
	if a.used.Add(n) > a.limit && n > 0 {
		a.used.Add(-n)
		return fmt.Errorf("%w: the spool area is limited to %d bytes; raise --spool-size", syscall.ENOSPC, a.limit)
	}
	return nil
}

// checkFreeSpace returns ENOSPC if the directory's volume has less than n bytes free.
func (a *spoolArea) checkFreeSpace(n int64) error {
	var volume unix.Statfs_t
	if err := unix.Statfs(a.dir, &volume); err != nil {
		return fmt.Errorf("check the free space in --spool-dir %s: %w", a.dir, err)
	}
	if free := volume.Bavail * uint64(volume.Bsize); free < uint64(n) {
		return fmt.Errorf("%w: %d bytes are needed, but %s has %d free; free some space, or choose another --spool-dir",
			syscall.ENOSPC, n, a.dir, free)
	}
	return nil
}

// createFile returns a temporary file that is already unlinked, so that a crash leaves nothing to
// clean up.
func (a *spoolArea) createFile() (*os.File, error) {
	f, err := os.CreateTemp(a.dir, "kvd-spool-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(f.Name()); err != nil {
		_ = f.Close()
		return nil, err
	}
	return f, nil
}

// A span is the range of byte offsets from start up to but not including end.
type span struct{ start, end int64 }

func (s span) cost() int64 { return s.end - s.start + spanOverhead }

// A spoolFile holds the non-sequential writes to one file in a sparse local file, each at its
// original offset.
type spoolFile struct {
	area    *spoolArea
	file    *os.File // nil until the first write
	spans   []span   // the written ranges; sorted, and neither overlapping nor adjacent
	charged int64
}

func (s *spoolFile) empty() bool { return len(s.spans) == 0 }

// from returns the written byte ranges that end after off.
func (s *spoolFile) from(off int64) []span {
	first := sort.Search(len(s.spans), func(i int) bool { return s.spans[i].end > off })
	return s.spans[first:]
}

func (s *spoolFile) write(p []byte, off int64) error {
	merged := span{off, off + int64(len(p))}
	first := len(s.spans) - len(s.from(off-1))
	last := first
	var replaced int64
	for ; last < len(s.spans) && s.spans[last].start <= merged.end; last++ {
		merged.start = min(merged.start, s.spans[last].start)
		merged.end = max(merged.end, s.spans[last].end)
		replaced += s.spans[last].cost()
	}
	if err := s.charge(merged.cost() - replaced); err != nil {
		return err
	}
	s.spans = slices.Replace(s.spans, first, last, merged)
	if s.file == nil {
		f, err := s.area.createFile()
		if err != nil {
			return err
		}
		s.file = f
	}
	_, err := s.file.WriteAt(p, off)
	return err
}

func (s *spoolFile) charge(n int64) error {
	err := s.area.charge(n)
	if err == nil {
		s.charged += n
	}
	return err
}

// truncate drops the spooled bytes at offsets of size and above.
func (s *spoolFile) truncate(size int64) error {
	dropped := s.from(size)
	if len(dropped) == 0 {
		return nil
	}
	var freed int64
	for _, d := range dropped {
		freed += d.cost()
	}
	s.spans = s.spans[:len(s.spans)-len(dropped)]
	if kept := (span{dropped[0].start, size}); kept.start < kept.end {
		s.spans = append(s.spans, kept)
		freed -= kept.cost()
	}
	_ = s.charge(-freed) // Releasing space cannot fail.
	return s.file.Truncate(size)
}

func (s *spoolFile) close() {
	_ = s.charge(-s.charged) // Releasing space cannot fail.
	if s.file != nil {
		// The error is ignored, because the spooled data is no longer needed.
		_ = s.file.Close()
	}
}
