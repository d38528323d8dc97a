package direct

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/origin"
)

const (
	// segmentSize is the unit in bytes in which a partBuffer allocates memory.
	segmentSize = 1 << 20
	// spoolReadSize is how much of a spool file a request has in memory at a time.
	spoolReadSize = 64 << 10
)

var segmentPool = sync.Pool{New: func() any { return new([segmentSize]byte) }}

// A partBuffer holds the bytes of a part: in memory for as long as a budget allows, and the rest in a
// spool file. It cannot wait for memory, because the files that hold it may stay open until this one is
// written. Nor can those send their bytes early, since a store takes no small parts.
type partBuffer struct {
	budget   *semaphore.Weighted
	spoolDir string
	// mayBeSmall makes the first segment grow as needed.
	mayBeSmall bool
	// heldBack, if set, is spooled before this buffer is. It would keep its memory until the end of the
	// file, while each later part went through the disk.
	heldBack *partBuffer

	segments [][]byte // all but the last have segmentSize bytes
	inMemory int64
	charged  int64    // to budget
	spool    *os.File // has the bytes after inMemory, at their offsets in the part; may be nil
	spooled  int64
}

// write appends data.
func (b *partBuffer) write(data []byte) error {
	for len(data) > 0 {
		if b.spool != nil || !b.grow(len(data)) {
			if b.heldBack == nil || b.heldBack.inMemory == 0 {
				return spoolError(b.writeSpool(data))
			}
			if err := b.heldBack.moveToSpool(); err != nil {
				return spoolError(err)
			}
			continue
		}
		last := &b.segments[len(b.segments)-1]
		n := min(len(data), cap(*last)-len(*last))
		*last = append(*last, data[:n]...)
		b.inMemory += int64(n)
		data = data[n:]
	}
	return nil
}

// grow makes room in the last segment for some of n more bytes, and reports whether the budget allows that.
func (b *partBuffer) grow(n int) bool {
	if b.inMemory == int64(len(b.segments))*segmentSize {
		b.segments = append(b.segments, nil)
	}
	last := &b.segments[len(b.segments)-1]
	if len(*last) < cap(*last) {
		return true
	}
	size := segmentSize
	if b.mayBeSmall && len(b.segments) == 1 {
		size = min(len(*last)+max(n, len(*last)), segmentSize)
	}
	growth := int64(size - cap(*last))
	if !b.budget.TryAcquire(growth) {
		return false
	}
	b.charged += growth
	*last = append(newSegment(size), *last...)
	return true
}

func newSegment(size int) []byte {
	if size == segmentSize {
		return segmentPool.Get().(*[segmentSize]byte)[:0]
	}
	return make([]byte, 0, size)
}

// openSpool creates the spool file, unless it exists.
func (b *partBuffer) openSpool() (err error) {
	if b.spool == nil {
		b.spool, err = origin.CreateSpoolFile(b.spoolDir)
	}
	return err
}

func (b *partBuffer) writeSpool(data []byte) error {
	if err := b.openSpool(); err != nil {
		return err
	}
	n, err := b.spool.WriteAt(data, b.inMemory+b.spooled)
	b.spooled += int64(n)
	return err
}

// moveToSpool releases the buffer's memory, but keeps its bytes.
func (b *partBuffer) moveToSpool() error {
	if err := b.openSpool(); err != nil {
		return err
	}
	for i, segment := range b.segments {
		if _, err := b.spool.WriteAt(segment, int64(i)*segmentSize); err != nil {
			return err
		}
	}
	b.spooled += b.inMemory
	b.freeMemory()
	return nil
}

// spoolError does not wrap err, which would seem to be about the file that the caller writes.
func spoolError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("spool the writes that exceed the memory budget: %v; write fewer files at a time, "+
		"or choose another directory with TMPDIR or a mount's --spool-dir", err)
}

// from returns at least one of the bytes from an offset on. They are valid until the memory is freed.
func (b *partBuffer) from(off int64) ([]byte, error) {
	if off < b.inMemory {
		return b.segments[off/segmentSize][off%segmentSize:], nil
	}
	if b.spool == nil {
		return nil, fs.ErrClosed
	}
	data := make([]byte, min(spoolReadSize, b.inMemory+b.spooled-off))
	_, err := b.spool.ReadAt(data, off)
	return data, spoolError(err)
}

// uncharge returns the buffer's share of the budget, when its memory is accounted for elsewhere.
func (b *partBuffer) uncharge() {
	b.budget.Release(b.charged)
	b.charged = 0
}

func (b *partBuffer) freeMemory() {
	b.uncharge()
	for _, segment := range b.segments {
		if cap(segment) == segmentSize {
			segmentPool.Put((*[segmentSize]byte)(segment[:segmentSize]))
		}
	}
	b.segments = nil
	b.inMemory = 0
}

// free empties the buffer. It can be repeated.
func (b *partBuffer) free() {
	b.freeMemory()
	if b.spool != nil {
		_ = b.spool.Close() // its bytes are not needed
	}
	*b = partBuffer{budget: b.budget, spoolDir: b.spoolDir}
}

// contentOf returns the bytes in the buffers of consecutive parts.
func contentOf(parts ...*streamPart) origin.Content {
	var size int64
	for _, p := range parts {
		size += p.Size
	}
	return origin.LoadedBy(size, func(_ context.Context, off, _ int64) ([][]byte, func(), error) {
		off += parts[0].Offset
		p := partAt(parts, off)
		data, err := p.buffer.from(off - p.Offset)
		return [][]byte{data}, nil, err
	})
}
