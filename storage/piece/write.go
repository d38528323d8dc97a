package piece

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// A writer is the state of an open copy.
type writer struct {
	chunkSize int
	writes    sync.WaitGroup // counts the batches that have been accepted and not yet written

	// These fields are guarded by Store.mu.
	lengths   []int // the length of each chunk, or zero until the chunk has been accepted
	checksums []uint64
	reserved  int64
	sealing   bool

	// inUse is a semaphore that guards file, so that the file is not closed during a system call.
	inUse chan struct{}
	file  vfs.File
}

// lock waits for exclusive use of w.file, and returns the function that ends that use.
func (w *writer) lock() (unlock func()) {
	w.inUse <- struct{}{}
	return func() { <-w.inUse }
}

// use calls f with exclusive use of w.file. It returns ErrClosed if the file has been closed.
func (w *writer) use(f func(vfs.File) error) error {
	defer w.lock()()
	if w.file == nil {
		return ErrClosed
	}
	return f(w.file)
}

// Create starts a copy of up to the given number of chunks, and reserves its space. It succeeds if
// the copy is already open. It returns ErrSealed if the copy exists but is not open, and ErrNoDrive
// if no drive can store it.
func (s *Store) Create(ctx context.Context, id ID, chunkSize, chunks int) error {
	if !validChunkSize(chunkSize) || chunks <= 0 || id.First < 0 ||
		id.First%layout.PieceChunks+int64(chunks) > layout.PieceChunks {
		return fmt.Errorf("%w: a piece cannot have %d chunks of %d bytes at index %d",
			ErrInvalid, chunks, chunkSize, id.First)
	}
	if e := s.entry(id); e != nil {
		return s.change(ctx, e, func() error {
			s.mu.Lock()
			defer s.mu.Unlock()
			return e.closedLocked()
		})
	}
	return s.tryDrives(ctx, func(d *drive) error { return s.createOn(d, id, chunkSize, chunks) })
}

// CheckRoom returns ErrNoDrive if Create would. It reserves nothing.
func (s *Store) CheckRoom(ctx context.Context, id ID, chunkSize, chunks int) error {
	return s.tryDrives(ctx, func(d *drive) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.checkRoomLocked(d, id, int64(chunks*recordSize(chunkSize)))
	})
}

// CheckHalfFree returns ErrOccupied if copies take more than half of the room that the drives have for
// them. It reserves nothing.
func (s *Store) CheckHalfFree(ctx context.Context) error {
	return s.tryDrives(ctx, func(d *drive) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		if d.sealedBytes+d.reserved.Load() > max(s.room(d), 0) {
			return fmt.Errorf("%w, except for the half that is kept for writers whose uploads work", ErrOccupied)
		}
		return nil
	})
}

// tryDrives calls try for one working drive after another, after measuring its free space, until
// try succeeds. Otherwise it returns ErrNoDrive.
func (s *Store) tryDrives(ctx context.Context, try func(*drive) error) error {
	var refusals []error
	for _, d := range s.candidates() {
		err := d.problem()
		if err == nil {
			err = d.call(ctx, d.measure)
		}
		if err == nil {
			err = try(d)
		}
		if err == nil || ctx.Err() != nil {
			return err
		}
		refusals = append(refusals, fmt.Errorf("%s: %w", d.dir, err))
	}
	occupied := slices.IndexFunc(refusals, func(err error) bool { return errors.Is(err, ErrOccupied) })
	if occupied < 0 {
		return fmt.Errorf("%w: %v", ErrNoDrive, refusals)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.occupiedAt = time.Now()
	return fmt.Errorf("%w: %w", ErrNoDrive, refusals[occupied])
}

// checkRoomLocked returns an error unless d has room for a copy of the given size in bytes.
func (s *Store) checkRoomLocked(d *drive, id ID, size int64) error {
	room := s.room(d)
	if room >= size {
		return nil
	}
	var others int64
	for _, e := range s.copies {
		if e.drive != d || e.id.Blob == id.Blob {
			continue
		}
		if e.writer != nil {
			others += int64(len(e.writer.lengths) * recordSize(e.writer.chunkSize))
		} else if e.contents.Size > 0 {
			others += e.contents.fileSize()
		}
	}
	err := fmt.Errorf("it has %d bytes left beyond what is reserved, but a piece needs %d", max(room, 0), size)
	if room+others >= size {
		return fmt.Errorf("%w: %w", ErrOccupied, err)
	}
	return err
}

// candidates returns the drives that may get a new copy, starting with the drive whose open copies
// have the fewest bytes left to write.
func (s *Store) candidates() []*drive {
	current := s.drives[:len(s.cfg.Dirs)]
	first := int(s.nextDrive.Add(1) % uint64(len(current)))
	drives := slices.Concat(current[first:], current[:first])
	slices.SortStableFunc(drives, func(a, b *drive) int { return cmp.Compare(a.reserved.Load(), b.reserved.Load()) })
	return drives
}

// createOn reserves space for a new copy on d and creates its file.
func (s *Store) createOn(d *drive, id ID, chunkSize, chunks int) error {
	w := &writer{
		chunkSize: chunkSize,
		inUse:     make(chan struct{}, 1),
		lengths:   make([]int, chunks),
		checksums: make([]uint64, chunks),
		reserved:  int64(chunks * recordSize(chunkSize)),
	}
	e, err := s.reserve(d, id, w)
	if err != nil {
		return err
	}
	// reserve has returned the entry with its busy semaphore taken, so that no write or removal can
	// run before the file exists.
	defer func() { <-e.busy }()
	err = d.call(context.Background(), func() (err error) {
		defer w.lock()()
		if err = d.prepare(); err == nil {
			w.file, err = s.cfg.FS.Create(d.path(File{ID: id}), vfs.WriteCategoryUnspecified)
		}
		return err
	})
	if err != nil {
		// The directory may have been deleted, so the next copy creates it again.
		d.prepared.Store(false)
		d.fail(err)
		s.abandon(e, err)
	}
	// After a stall the entry stays, because the hung call may still create a file that Remove must
	// delete.
	if err != nil && !errors.Is(err, ErrStalled) {
		s.forget(e)
	}
	return err
}

// reserve reserves space on d and adds the entry of a new copy. It returns the entry with its busy
// semaphore taken, which the caller must release.
func (s *Store) reserve(d *drive, id ID, w *writer) (*entry, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.copies[id] != nil {
		return nil, fs.ErrExist
	}
	if err := s.checkRoomLocked(d, id, w.reserved); err != nil {
		return nil, err
	}
	d.reserved.Add(w.reserved)
	e := s.addLocked(id, d)
	e.writer = w
	e.crcs = make([]uint32, len(w.lengths))
	e.busy <- struct{}{}
	return e, nil
}

// closedLocked returns why the copy accepts no chunks, or nil.
func (e *entry) closedLocked() error {
	switch {
	case e.failure != nil:
		return e.wrap("write", e.failure)
	case e.writer == nil || e.writer.sealing:
		return ErrSealed
	}
	return nil
}

// Write adds a batch that has passed Verify to an open copy. It does not wait for the drive, so a
// failure of the drive shows only in later calls of Write or Confirm. Write always calls release,
// even after an error, once it no longer needs the batch's buffer.
func (s *Store) Write(id ID, b *Batch, release func()) error {
	e, w, err := s.accept(id, b)
	if err != nil {
		release()
		return err
	}
	release = retainUntilWritten(release)
	write := func() {
		defer w.writes.Done()
		if err := s.write(e, w, b, release); err != nil {
			s.fail(e, err)
		}
	}
	if !s.tasks.Go(write) {
		// The Store is closed. The write runs here instead, so that it fails and releases the
		// buffer.
		write()
	}
	return nil
}

// retainUntilWritten returns the function to call once a batch has been written. The batch's buffer
// must not be released sooner, because the drive reads from it after Write has returned.
func retainUntilWritten(release func()) func() {
	if chaos.Broken(chaos.BusySlotReused) {
		release()
		return func() {}
	}
	return release
}

// accept checks that a batch belongs to an open copy, and records the lengths and checksums of its
// chunks. A chunk may be sent again, but only with the same contents.
func (s *Store) accept(id ID, b *Batch) (*entry, *writer, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.copies[id]
	if e == nil {
		return nil, nil, ErrNotFound
	}
	if err := e.closedLocked(); err != nil {
		return nil, nil, err
	}
	w := e.writer
	first := b.First - id.First
	if b.checksums == nil || b.Blob != id.Blob || b.ChunkSize != w.chunkSize ||
		b.First < id.First || first > int64(len(w.lengths)-b.Chunks()) {
		return nil, nil, fmt.Errorf("%w: chunk %d and the %d after it are not all in the piece",
			ErrInvalid, b.First, b.Chunks()-1)
	}
	lengths := w.lengths[first:]
	checksums := w.checksums[first:]
	for i, sum := range b.checksums {
		if lengths[i] != 0 && (lengths[i] != len(b.Data(i)) || checksums[i] != sum) {
			return nil, nil, fmt.Errorf("%w: chunk %d already exists with different contents", ErrInvalid, b.First+int64(i))
		}
	}
	for i, sum := range b.checksums {
		lengths[i] = len(b.Data(i))
		checksums[i] = sum
	}
	copy(e.crcs[first:], b.crcs)
	w.writes.Add(1)
	return e, w, nil
}

// write writes an accepted batch to the copy's file, and deducts its size from the copy's reserved
// space.
func (s *Store) write(e *entry, w *writer, b *Batch, release func()) error {
	if err := e.drive.acquire(s.ctx, e.busy); err != nil {
		release()
		return err
	}
	defer func() { <-e.busy }()
	offset := (b.First - e.id.First) * int64(recordSize(w.chunkSize))
	write := func(f vfs.File) error {
		fsutil.SetDirect(f, aligned(b.Buf))
		_, err := f.WriteAt(b.Buf, offset)
		return err
	}
	err := e.drive.callWith(context.Background(), release, func() error { return w.use(write) })
	s.mu.Lock()
	defer s.mu.Unlock()
	used := min(w.reserved, int64(len(b.Buf)))
	w.reserved -= used
	e.drive.reserved.Add(-used)
	e.drive.free.Add(-used)
	return err
}

func aligned(b []byte) bool {
	return uintptr(unsafe.Pointer(unsafe.SliceData(b)))%fsutil.Alignment == 0
}

// fail abandons a copy because of its drive, and keeps new copies off that drive. Both become visible at
// once, so a caller that learns of the failure cannot put the replacement on the same drive.
func (s *Store) fail(e *entry, err error) {
	s.mu.Lock()
	blamesDrive := e.failure == nil && s.ctx.Err() == nil
	if blamesDrive {
		e.drive.setFault(err)
	}
	e.abandonLocked(err)
	s.mu.Unlock()
	if blamesDrive {
		e.drive.logFault(err)
	}
}

// abandon makes sure that a copy is never confirmed.
func (s *Store) abandon(e *entry, cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.abandonLocked(cause)
}

func (e *entry) abandonLocked(cause error) {
	e.failure = cmp.Or(e.failure, cause)
	e.closeWriterLocked()
}

// closeWriter releases the reserved space of an open copy, and closes its file in the background.
func (s *Store) closeWriter(e *entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.closeWriterLocked()
}

func (e *entry) closeWriterLocked() {
	w := e.writer
	if w == nil {
		return
	}
	e.writer = nil
	e.drive.reserved.Add(-w.reserved)
	w.reserved = 0
	go func() {
		defer w.lock()()
		if w.file != nil {
			// An error is harmless, because the file has been synced or the copy has been
			// abandoned.
			_ = w.file.Close()
			w.file = nil
		}
	}()
}

// Confirm returns nil if a copy has the given contents and is durable. It seals an open copy, which
// then accepts no more chunks even if Confirm fails. It reads the whole file if an earlier process
// has left it unsealed, or if a read has failed. Use IsLost to interpret an error.
func (s *Store) Confirm(ctx context.Context, id ID, c Contents) error {
	if !c.valid() {
		return fmt.Errorf("%w: a piece cannot have %d bytes in chunks of %d", ErrInvalid, c.Size, c.ChunkSize)
	}
	s.mu.Lock()
	e := s.copies[id]
	var w *writer
	if e != nil && e.writer != nil {
		w = e.writer
		w.sealing = true
	}
	s.mu.Unlock()
	if e == nil {
		return s.notFoundError()
	}
	if w != nil {
		w.writes.Wait()
	}
	return e.wrap("confirm", s.change(ctx, e, func() error { return s.confirm(e, c) }))
}

// confirm does the work of Confirm. The caller holds the entry's busy semaphore.
func (s *Store) confirm(e *entry, c Contents) error {
	s.mu.Lock()
	current := e.contents
	w := e.writer
	failure := e.failure
	s.mu.Unlock()
	switch {
	case failure != nil:
		return failure
	case current == c:
		return s.check(e, c)
	case current != Contents{}:
		return fmt.Errorf("%w: it was sealed with other contents", ErrDamaged)
	case w == nil:
		if err := s.verify(s.ctx, e, c, nil); err != nil {
			return err
		}
	case !w.holds(c):
		err := fmt.Errorf("%w: it lacks some chunks, or has others", ErrDamaged)
		s.abandon(e, err)
		return err
	}
	err := e.drive.call(context.Background(), func() error { return s.seal(e, w, c) })
	if err != nil {
		s.fail(e, err)
	}
	s.closeWriter(e)
	return err
}

// holds reports whether the accepted chunks begin with the given contents. w.sealing must be set,
// so that no more chunks are accepted meanwhile.
func (w *writer) holds(c Contents) bool {
	if c.ChunkSize != w.chunkSize || c.Chunks() > len(w.lengths) {
		return false
	}
	for i := range c.Chunks() {
		if w.lengths[i] != c.ChunkLen(i) {
			return false
		}
	}
	return layout.PieceSum(w.checksums[:c.Chunks()]) == c.Checksum
}

// seal syncs a complete copy's file, renames it to its final name, and syncs the directory. It must
// run inside drive.call. w is nil if an earlier process wrote the file.
func (s *Store) seal(e *entry, w *writer, c Contents) error {
	d := e.drive
	path := d.path(File{ID: e.id})
	if err := s.syncFile(path, w); err != nil {
		return err
	}
	if err := s.cfg.FS.Rename(path, d.path(File{e.id, c})); err != nil {
		return err
	}
	s.mu.Lock()
	s.publishLocked(e, c)
	s.mu.Unlock()
	return s.syncDir(d)
}

// syncDir makes the name of a sealed file durable (invariant 1).
func (s *Store) syncDir(d *drive) error {
	if chaos.Broken(chaos.DirectoryUnsynced) {
		return nil
	}
	return fsutil.SyncDir(s.cfg.FS, d.dir)
}

// syncFile makes the contents of a copy durable (invariant 1). w is nil if the file is not open.
func (s *Store) syncFile(path string, w *writer) error {
	if chaos.Broken(chaos.ConfirmBeforeSync) {
		return nil
	}
	if w != nil {
		return w.use(vfs.File.SyncData)
	}
	f, err := s.cfg.FS.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	return errors.Join(f.SyncData(), f.Close())
}

// check returns an error if a sealed copy's file is missing or too short. If a read of the copy has
// failed, check also verifies the whole file.
func (s *Store) check(e *entry, c Contents) error {
	if e.suspect.Load() {
		if err := s.verify(s.ctx, e, c, nil); err != nil {
			return err
		}
		e.suspect.Store(false)
	}
	path := e.drive.path(File{e.id, c})
	return e.drive.call(context.Background(), func() error {
		info, err := s.cfg.FS.Stat(path)
		if err == nil && info.Size() < c.fileSize() {
			return fmt.Errorf("%w: its file has %d bytes, want %d", ErrDamaged, info.Size(), c.fileSize())
		}
		return err
	})
}
