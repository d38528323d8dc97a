package piece

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

var (
	// ErrNotFound means that the Store has no such copy or chunk.
	ErrNotFound = errors.New("this node has no copy")
	// ErrDamaged means that a file does not have the contents that it should.
	ErrDamaged = errors.New("the copy is damaged")
	// ErrNoDrive means that all drives are full or have failed.
	ErrNoDrive = errors.New("no drive can take more written data")
	// ErrOccupied accompanies ErrNoDrive if a drive would have room without the copies of other
	// blobs. Those are deleted some time after the origin has their values.
	ErrOccupied = errors.New("earlier writes take the room")
	// ErrInvalid means that a request has impossible sizes, or chunks that do not belong to the
	// copy or differ from those already written.
	ErrInvalid = errors.New("invalid chunks")
	// ErrSealed means that a copy accepts no more chunks.
	ErrSealed = errors.New("the copy accepts no more chunks")
	// ErrClosed means that the Store has been closed.
	ErrClosed = errors.New("the store of pieces is closed")
)

// Lacks reports whether an error of Read means that the Store has no intact copy of the chunk, so
// that a retry cannot succeed.
func Lacks(err error) bool { return errors.Is(err, ErrNotFound) || errors.Is(err, ErrDamaged) }

// IsLost reports whether an error of Confirm is evidence that a copy is missing or damaged. After any
// other error, a copy that was confirmed before may well be intact.
func IsLost(err error) bool { return Lacks(err) || fsutil.IsDamage(err) }

// Config configures a Store.
type Config struct {
	// Dirs has one directory for each drive. They are created when they are first needed.
	Dirs []string
	// OldDir, if set, is another directory whose existing copies are served. It gets no new copies.
	OldDir string
	FS     vfs.FS
	// MinFree is the space in bytes that copies leave free on each drive.
	MinFree int64
	Logger  *slog.Logger
}

// A Store holds a node's copies. It is safe for concurrent use.
type Store struct {
	cfg    Config
	drives []*drive
	// nextDrive rotates new copies over drives that are equally busy.
	nextDrive  atomic.Uint64
	generation atomic.Uint64

	ctx   context.Context // canceled by Close
	stop  context.CancelFunc
	tasks syncutil.Group

	mu     sync.Mutex
	copies map[ID]*entry
	sealed map[span][]*entry
	// occupiedAt is when a copy was last refused with ErrOccupied.
	occupiedAt time.Time
}

// A span is an aligned run of layout.PieceChunks chunks of one blob. Every piece lies within one
// span.
type span struct {
	namespace uint32
	blob      layout.ValueID
	number    int64
}

func (id ID) span() span { return span{id.Namespace, id.Blob, id.First / layout.PieceChunks} }

// An entry is the state of one copy.
type entry struct {
	id    ID
	drive *drive
	// busy is a semaphore that serializes the creation, writes, sealing and removal of the copy's
	// file.
	busy    chan struct{}
	suspect atomic.Bool   // whether a read has failed since the file was last verified
	read    atomic.Uint64 // has a bit for each chunk that has been read; see Store.MarkRead

	// These fields are guarded by Store.mu.
	contents Contents // zero until the copy is sealed
	writer   *writer  // nil unless this process has created the copy and has not sealed it yet
	failure  error    // why the copy can never be confirmed
	crcs     []uint32 // of each chunk; nil unless this process has created the copy
}

// Open returns a Store with the copies in the directories. A drive that does not work is reported
// by Drives, and Refresh tries it again.
func Open(cfg Config) *Store {
	s := &Store{cfg: cfg, copies: map[ID]*entry{}, sealed: map[span][]*entry{}}
	s.ctx, s.stop = context.WithCancel(context.Background())
	var random [8]byte
	_, _ = rand.Read(random[:]) // never fails
	s.generation.Store(binary.LittleEndian.Uint64(random[:]))
	dirs := cfg.Dirs
	// A directory that cannot be listed may have copies.
	if old, err := List(cfg.FS, cfg.OldDir); cfg.OldDir != "" && (len(old) > 0 || err != nil) {
		dirs = append(slices.Clone(dirs), cfg.OldDir)
	}
	for _, dir := range dirs {
		s.drives = append(s.drives, &drive{
			fs:      cfg.FS,
			dir:     dir,
			log:     logutil.RateLimited(cfg.Logger.With("dir", dir)),
			changed: s.changed,
			calls:   make(chan struct{}, maxCalls),
			stalled: make(chan struct{}),
		})
	}
	s.Refresh(s.ctx)
	return s
}

// Refresh measures the drives' free space, and lists the copies on any drive that could not be
// listed before. Calls must not overlap.
func (s *Store) Refresh(ctx context.Context) {
	for _, d := range s.drives {
		if err := cmp.Or(s.load(ctx, d), d.call(ctx, d.measure)); err != nil && ctx.Err() == nil {
			d.fail(err)
		}
	}
}

// load adds a drive's files to the Store, unless that has been done already.
func (s *Store) load(ctx context.Context, d *drive) error {
	if d.loaded.Load() {
		return nil
	}
	files, err := d.list(ctx)
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range files {
		if s.copies[f.ID] != nil {
			// Another drive has a file of the same copy. This duplicate is ignored until the next
			// start of the process.
			continue
		}
		e := s.addLocked(f.ID, d)
		if f.Sealed() {
			s.publishLocked(e, f.Contents)
		}
	}
	d.loaded.Store(true)
	s.changed()
	return nil
}

func (s *Store) addLocked(id ID, d *drive) *entry {
	e := &entry{id: id, drive: d, busy: make(chan struct{}, 1)}
	s.copies[id] = e
	d.copies++
	return e
}

// publishLocked lets a sealed copy be read.
func (s *Store) publishLocked(e *entry, c Contents) {
	e.contents = c
	e.drive.sealedBytes += c.Size
	s.sealed[e.id.span()] = append(s.sealed[e.id.span()], e)
}

func (s *Store) entry(id ID) *entry {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.copies[id]
}

func (s *Store) fileOf(e *entry) File {
	s.mu.Lock()
	defer s.mu.Unlock()
	return File{e.id, e.contents}
}

// Generation returns a number that changes whenever Confirm may give a different answer than
// before, for example because a read has failed. It starts at a random value, so it also changes
// with a restart.
func (s *Store) Generation() uint64 { return s.generation.Load() }

func (s *Store) changed() { s.generation.Add(1) }

// Files returns all copies, sealed or not, in a fixed order.
func (s *Store) Files() []File {
	s.mu.Lock()
	files := make([]File, 0, len(s.copies))
	for _, e := range s.copies {
		files = append(files, File{e.id, e.contents})
	}
	s.mu.Unlock()
	slices.SortFunc(files, func(a, b File) int {
		return cmp.Or(slices.Compare(a.Blob[:], b.Blob[:]), cmp.Compare(a.First, b.First), cmp.Compare(a.Copy, b.Copy))
	})
	return files
}

// change runs f, which modifies a copy's file, while no other change of that copy runs. It stops
// waiting when ctx is done, but f still runs, so that no change is left half done. For the same
// reason, f must pass context.Background to drive.call.
func (s *Store) change(ctx context.Context, e *entry, f func() error) error {
	result := make(chan error, 1)
	run := func() { result <- s.exclusively(e, f) }
	if !s.tasks.Go(run) {
		return ErrClosed
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Store) exclusively(e *entry, f func() error) error {
	if err := e.drive.acquire(s.ctx, e.busy); err != nil {
		return err
	}
	defer func() { <-e.busy }()
	return f()
}

// Remove deletes a copy, if it exists, and releases its reserved space.
func (s *Store) Remove(ctx context.Context, id ID) error {
	e := s.entry(id)
	if e == nil {
		return nil
	}
	s.abandon(e, ErrNotFound)
	return s.change(ctx, e, func() error {
		path := e.drive.path(s.fileOf(e))
		err := e.drive.call(context.Background(), func() error { return s.cfg.FS.Remove(path) })
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		s.forget(e)
		return nil
	})
}

func (s *Store) forget(e *entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.copies[e.id] == e {
		delete(s.copies, e.id)
		e.drive.copies--
		e.drive.sealedBytes -= e.contents.Size
	}
	key := e.id.span()
	s.sealed[key] = slices.DeleteFunc(s.sealed[key], func(other *entry) bool { return other == e })
	if len(s.sealed[key]) == 0 {
		delete(s.sealed, key)
	}
}

// Drive is the state of one directory.
type Drive struct {
	Dir    string
	Copies int
	Bytes  int64 // the total size of the sealed copies
	// Available is the space in bytes for new copies, as of the latest Refresh or Create.
	Available int64
	// Fault is why the drive gets no new copies, or nil.
	Fault error
	// Leftovers lists the other clusters' directories that the latest SweepLeftovers kept on the
	// drive.
	Leftovers []Leftovers
}

// Drives returns the state of the drives, in the order of Config.Dirs, and then that of
// Config.OldDir if it had copies. It does no I/O.
func (s *Store) Drives() []Drive {
	drives := make([]Drive, len(s.drives))
	for i, d := range s.drives {
		drives[i] = Drive{Dir: d.dir, Fault: d.problem()}
		if leftovers := d.leftovers.Load(); leftovers != nil {
			drives[i].Leftovers = *leftovers
		}
		if drives[i].Fault == nil && i < len(s.cfg.Dirs) {
			drives[i].Available = max(0, s.room(d))
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, d := range s.drives {
		drives[i].Copies = d.copies
		drives[i].Bytes = d.sealedBytes
	}
	return drives
}

// Bytes returns the size of the sealed copies.
func (s *Store) Bytes() (total int64) {
	for _, d := range s.Drives() {
		total += d.Bytes
	}
	return total
}

func (s *Store) room(d *drive) int64 { return d.free.Load() - d.reserved.Load() - s.cfg.MinFree }

// LastOccupied returns when a copy was last refused with ErrOccupied, or the zero time.
func (s *Store) LastOccupied() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.occupiedAt
}

// Reserved returns the space in bytes that open copies have reserved and not yet used.
func (s *Store) Reserved() (total int64) {
	for _, d := range s.drives {
		total += d.reserved.Load()
	}
	return total
}

// Close abandons the open copies, and waits for the running file system calls, except on drives
// that hang.
func (s *Store) Close() {
	s.stop()
	s.mu.Lock()
	var open []*entry
	for _, e := range s.copies {
		if e.writer != nil {
			open = append(open, e)
		}
	}
	s.mu.Unlock()
	for _, e := range open {
		s.abandon(e, ErrClosed)
	}
	s.tasks.Close()
	for _, d := range s.drives {
		taken := 0
		for taken < maxCalls && d.acquire(context.Background(), d.calls) == nil {
			taken++
		}
		for range taken {
			<-d.calls
		}
	}
}

func (e *entry) wrap(op string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s copy %016x in %s: %w", op, e.id.Copy, e.drive.dir, err)
}
