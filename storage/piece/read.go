package piece

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Buffer is the reference-counted destination of a read. A hung drive may still write to the
// memory after Read has returned an error, so the Store retains the Buffer until the system call
// returns.
type Buffer interface {
	// Bytes returns the memory. For direct I/O, it must be aligned to fsutil.Alignment.
	Bytes() []byte
	Retain()
	Release()
}

// A heapBuffer is a Buffer from protoalias.Buffers, whose large buffers the runtime aligns to its
// pages.
type heapBuffer struct {
	data *[]byte
	refs atomic.Int32
}

func newHeapBuffer(size int) *heapBuffer {
	b := &heapBuffer{data: protoalias.Buffers.Get(size)}
	b.Retain()
	return b
}

func (b *heapBuffer) Bytes() []byte { return *b.data }

func (b *heapBuffer) Retain() { b.refs.Add(1) }

func (b *heapBuffer) Release() {
	if b.refs.Add(-1) == 0 {
		protoalias.Buffers.Put(b.data)
	}
}

// BufferSize returns the size in bytes of a buffer for reading the n bytes at off of a chunk.
func (c Chunk) BufferSize(off, n int) int {
	start, end := layout.BlockRange(c.Size, off, n)
	return recordSize(end - start)
}

// holding returns the sealed copies that contain a chunk. Copies for which a read has failed come
// last.
func (s *Store) holding(c Chunk) (found []*entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var suspect []*entry
	for _, e := range s.sealed[ID{Namespace: c.Namespace, Blob: c.Blob, First: c.Index}.span()] {
		i := int(c.Index - e.id.First)
		switch {
		case i < 0 || i >= e.contents.Chunks() || e.contents.ChunkLen(i) != c.Size:
		case e.suspect.Load():
			suspect = append(suspect, e)
		default:
			found = append(found, e)
		}
	}
	return append(found, suspect...)
}

// Has reports whether a sealed copy has a chunk. It does no I/O.
func (s *Store) Has(c Chunk) bool { return len(s.holding(c)) > 0 }

// CRC32 returns the CRC-32 (IEEE) of a chunk, which S3 wants before the bytes of an upload. It does no
// I/O, and returns false unless this process has written a sealed copy of the chunk.
func (s *Store) CRC32(c Chunk) (uint32, bool) {
	copies := s.holding(c)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range copies {
		if e.crcs != nil {
			return e.crcs[c.Index-e.id.First], true
		}
	}
	return 0, false
}

// This fails to compile unless entry.read has a bit for each chunk of a piece.
const _ = uint64(1) << (layout.PieceChunks - 1)

// MarkRead records that a chunk has been read, for WasRead. The record is kept only in memory.
func (s *Store) MarkRead(c Chunk) {
	for _, e := range s.holding(c) {
		e.read.Or(1 << (c.Index - e.id.First))
	}
}

// WasRead reports whether MarkRead has been called for a chunk.
func (s *Store) WasRead(c Chunk) bool {
	copies := s.holding(c)
	return len(copies) > 0 && copies[0].read.Load()&(1<<(c.Index-copies[0].id.First)) != 0
}

// Read reads and verifies the checksum blocks that contain the n bytes at off of a chunk. buf must
// have at least c.BufferSize(off, n) bytes. Use Lacks to tell whether an error is permanent.
func (s *Store) Read(ctx context.Context, c Chunk, off, n int, buf Buffer) (Blocks, error) {
	var failure error
	for _, e := range s.holding(c) {
		f := s.fileOf(e)
		position := (c.Index - f.First) * int64(recordSize(f.ChunkSize))
		b, err := s.readFile(ctx, e, e.drive.path(f), position, c, off, n, buf)
		// After a cancellation or a stall, the drive may still write to buf, so no other copy can
		// be read into it.
		if err == nil || ctx.Err() != nil || errors.Is(err, ErrStalled) {
			return b, err
		}
		s.suspect(e, err)
		// The Store lacks the chunk only if every copy does.
		if failure == nil || Lacks(failure) {
			failure = err
		}
	}
	return Blocks{}, cmp.Or(failure, s.notFoundError())
}

// notFoundError returns the error for a chunk that no known copy contains. That is ErrNotFound only
// if all drives have been listed, since an unlisted drive may have the chunk. It satisfies IsLost
// only if the errors of all unlisted drives do.
func (s *Store) notFoundError() error {
	err := ErrNotFound
	for _, d := range s.drives {
		if !d.loaded.Load() && IsLost(err) {
			err = fmt.Errorf("list the copies in %s: %w", d.dir, d.problem())
		}
	}
	return err
}

// Load is like Read, but allocates the buffer and returns exactly the n bytes at off. Unless Load
// fails, the caller must call free once it no longer needs the data.
func (s *Store) Load(ctx context.Context, c Chunk, off, n int) (data []byte, free func(), err error) {
	buf := newHeapBuffer(c.BufferSize(off, n))
	b, err := s.Read(ctx, c, off, n, buf)
	if err != nil {
		buf.Release()
		return nil, nil, err
	}
	return buf.Bytes()[b.Offset+off-b.Start:][:n], buf.Release, nil
}

// ReadAt is like Load, but copies the bytes to dst.
func (s *Store) ReadAt(ctx context.Context, c Chunk, dst []byte, off int) error {
	data, free, err := s.Load(ctx, c, off, len(dst))
	if err == nil {
		copy(dst, data)
		free()
	}
	return err
}

// readFile reads and verifies the n bytes at off of chunk c, whose record begins at position in the
// file at path.
func (s *Store) readFile(
	ctx context.Context, e *entry, path string, position int64, c Chunk, off, n int, buf Buffer,
) (Blocks, error) {
	start, end := layout.BlockRange(c.Size, off, n)
	dst := buf.Bytes()[:c.BufferSize(off, n)]
	buf.Retain()
	err := e.drive.callWith(ctx, buf.Release, func() error {
		f, err := s.cfg.FS.Open(path)
		if err != nil {
			return err
		}
		defer func() { _ = f.Close() }()
		fsutil.SetDirect(f, aligned(dst))
		if start == 0 {
			return readFull(f, dst, position)
		}
		if err := readFull(f, dst[:headerSize], position); err != nil {
			return err
		}
		return readFull(f, dst[headerSize:], position+int64(headerSize+start))
	})
	if errors.Is(err, fs.ErrNotExist) {
		err = fmt.Errorf("%w: its file is gone", ErrDamaged)
	}
	if err != nil {
		return Blocks{}, e.wrap("read", err)
	}
	b, err := c.decode(dst, start, end)
	return b, e.wrap("read", err)
}

func readFull(f io.ReaderAt, dst []byte, off int64) error {
	n, err := f.ReadAt(dst, off)
	switch {
	case n == len(dst):
		return nil
	case err == nil || errors.Is(err, io.EOF):
		return fmt.Errorf("%w: its file is too short", ErrDamaged)
	}
	return err
}

// suspect records that a read of a copy has failed. It advances the Store's generation, so that the
// piece's leader calls Confirm, which then verifies the whole file. A shortage has nothing to do
// with the copy, and would only make that verification fail too.
func (s *Store) suspect(e *entry, cause error) {
	if machine.IsShortage(cause) {
		e.drive.log.Warn("failed to read written data; raise ulimit -n, or free some memory", "err", cause)
		return
	}
	s.mu.Lock()
	removed := errors.Is(e.failure, ErrNotFound)
	s.mu.Unlock()
	if !removed && !e.suspect.Swap(true) {
		e.drive.log.Error("failed to read written data; will verify its copy", "err", cause)
		s.changed()
	}
}

// verify reads a whole copy, and compares it with the given contents. pace, if not nil, is called
// with the size in bytes of each read.
func (s *Store) verify(ctx context.Context, e *entry, contents Contents, pace func(bytes int64)) error {
	path := e.drive.path(s.fileOf(e))
	stride := recordSize(contents.ChunkSize)
	buf := newHeapBuffer(stride)
	defer buf.Release()
	checksums := make([]uint64, contents.Chunks())
	for i := range checksums {
		c := Chunk{Blob: e.id.Blob, Index: e.id.First + int64(i), Size: contents.ChunkLen(i)}
		b, err := s.readFile(ctx, e, path, int64(i*stride), c, 0, c.Size, buf)
		if err != nil {
			return err
		}
		checksums[i] = b.Checksum
		if pace != nil {
			pace(int64(c.Size))
		}
	}
	if layout.PieceSum(checksums) != contents.Checksum {
		return fmt.Errorf("%w: it has other chunks than the piece", ErrDamaged)
	}
	return nil
}

// Scrub verifies all sealed copies, and returns the number of damaged ones, for which Confirm fails
// from then on. pace, if not nil, is called with the size in bytes of each read. Scrub continues
// after an error that says nothing about a copy, and returns the first.
func (s *Store) Scrub(ctx context.Context, pace func(bytes int64)) (damaged int, failure error) {
	for _, f := range s.Files() {
		e := s.entry(f.ID)
		if e == nil || !f.Sealed() {
			continue
		}
		err := s.verify(ctx, e, f.Contents, pace)
		if ctx.Err() != nil {
			return damaged, ctx.Err()
		}
		if err == nil || errors.Is(err, ErrStalled) {
			continue
		}
		s.suspect(e, err)
		if !IsLost(err) {
			failure = cmp.Or(failure, err)
			continue
		}
		// A copy that was removed during the scrub is not marked as suspect, and does not count as
		// damaged.
		if e.suspect.Load() {
			damaged++
		}
	}
	return damaged, failure
}
