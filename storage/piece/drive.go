package piece

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// maxCalls limits the concurrent file system calls on one drive. That also limits the buffers
	// that a hung drive can keep in use.
	maxCalls = 16
	// stallAfter is how long a file system call may take before its drive counts as hung.
	stallAfter = 15 * time.Second
	// faultTime is how long a drive gets no new copies after it has failed to store one.
	faultTime = 10 * time.Second
)

// DescriptorsPerDrive is the most file descriptors that a drive uses, besides one for each open copy.
const DescriptorsPerDrive = maxCalls

// ErrStalled means that a drive hangs. Its copies may well be intact.
var ErrStalled = fmt.Errorf("a read or write has not returned for %v", stallAfter)

// A drive is one directory of a Store. All file system operations on it go through call, which
// detects a hung drive.
type drive struct {
	fs  vfs.FS
	dir string
	log *slog.Logger
	// changed advances Store.Generation.
	changed func()

	calls    chan struct{} // a semaphore with maxCalls slots
	loaded   atomic.Bool   // whether the drive's files have been added to Store.copies
	prepared atomic.Bool   // whether the directory exists and is durable
	reserved atomic.Int64  // the bytes that open copies have yet to write
	free     atomic.Int64  // the bytes that were available when last measured

	leftovers atomic.Pointer[[]Leftovers] // the other clusters' directories that the latest SweepLeftovers kept

	// These fields are guarded by Store.mu. Every read and write takes that lock, so it must not be
	// held for as long as it takes to count the copies of a large drive.
	copies      int
	sealedBytes int64

	mu       sync.Mutex
	overdue  int           // the number of running calls that have exceeded stallAfter
	stalled  chan struct{} // closed while overdue is positive
	fault    error         // the latest failure
	failedAt time.Time
}

// hung returns a channel that is closed while the drive hangs.
func (d *drive) hung() <-chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stalled
}

// acquire takes a slot of a semaphore that is held across file system calls on this drive. It fails
// as soon as the drive hangs, because the slot might then never be released.
func (d *drive) acquire(ctx context.Context, semaphore chan<- struct{}) error {
	hung := d.hung()
	select {
	case <-hung:
		return ErrStalled
	default:
	}
	select {
	case semaphore <- struct{}{}:
		return nil
	case <-hung:
		return ErrStalled
	case <-ctx.Done():
		return ctx.Err()
	}
}

// call runs f, which uses the drive's file system, on another goroutine. It stops waiting if ctx is
// done or if f takes longer than stallAfter. While such a hung f runs, all other calls fail
// immediately.
func (d *drive) call(ctx context.Context, f func() error) error { return d.callWith(ctx, func() {}, f) }

// callWith is like call for an f that uses a buffer. It calls release once f has returned or will
// never run.
func (d *drive) callWith(ctx context.Context, release func(), f func() error) error {
	if err := d.acquire(ctx, d.calls); err != nil {
		release()
		return err
	}
	result := make(chan error, 2)
	returned := make(chan struct{})
	watchdog := time.AfterFunc(stallAfter, func() {
		d.addOverdue(1)
		result <- ErrStalled
		<-returned
		d.addOverdue(-1)
	})
	go func() {
		err := f()
		watchdog.Stop()
		close(returned)
		release()
		<-d.calls
		result <- err
	}()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// addOverdue adds n to the number of hung calls. When the drive starts or stops hanging, it logs
// that and advances the Store's generation.
func (d *drive) addOverdue(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.overdue += n
	switch {
	case d.overdue == 0:
		d.stalled = make(chan struct{})
		d.log.Info("a drive for written data responds again")
	case d.overdue == n:
		close(d.stalled)
		d.log.Error("a drive for written data hangs; other nodes will replace its copies", "err", ErrStalled)
	default:
		return
	}
	d.changed()
}

// fail records a failure of the drive, which then gets no new copies for faultTime.
func (d *drive) fail(err error) {
	d.setFault(err)
	d.logFault(err)
}

func (d *drive) logFault(err error) { d.log.Warn("failed to use a drive for written data", "err", err) }

func (d *drive) setFault(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fault = err
	d.failedAt = time.Now()
}

// problem returns why the drive gets no new copies, or nil.
func (d *drive) problem() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.overdue > 0:
		return ErrStalled
	case !d.loaded.Load() || time.Since(d.failedAt) < faultTime:
		return d.fault
	}
	return nil
}

// list returns the drive's copies. It syncs the directory before it returns, because a process that
// was killed may have renamed a file without syncing the new name.
func (d *drive) list(ctx context.Context) ([]File, error) {
	var files []File
	err := d.call(ctx, func() (err error) {
		if files, err = List(d.fs, d.dir); err != nil || len(files) == 0 {
			return err
		}
		return fsutil.SyncDir(d.fs, d.dir)
	})
	if err != nil {
		return nil, err
	}
	return files, nil
}

// prepare creates the drive's directory and makes it durable. It must run inside drive.call.
func (d *drive) prepare() error {
	if d.prepared.Load() {
		return nil
	}
	// The parent's own entry is synced even if the parent exists, because an earlier process may
	// have created the parent and died before syncing it.
	parent := d.fs.PathDir(d.dir)
	existing := d.existingDir(d.fs.PathDir(parent))
	if err := d.fs.MkdirAll(d.dir, 0o700); err != nil {
		return err
	}
	for dir := parent; ; dir = d.fs.PathDir(dir) {
		if err := fsutil.SyncDir(d.fs, dir); err != nil && !errors.Is(err, fs.ErrPermission) {
			return err
		}
		if dir == existing {
			d.prepared.Store(true)
			return nil
		}
	}
}

// existingDir returns dir or its closest ancestor that exists.
func (d *drive) existingDir(dir string) string {
	if _, err := d.fs.Stat(dir); errors.Is(err, fs.ErrNotExist) && d.fs.PathDir(dir) != dir {
		return d.existingDir(d.fs.PathDir(dir))
	}
	return dir
}

// measure stores the drive's free space in d.free. It must run inside drive.call.
func (d *drive) measure() error {
	usage, err := d.fs.GetDiskUsage(d.existingDir(d.dir))
	// An in-memory file system does not report its usage, and counts as unlimited.
	if errors.Is(err, vfs.ErrUnsupported) {
		usage.AvailBytes = math.MaxUint64
	} else if err != nil {
		return fmt.Errorf("check free space: %w", err)
	}
	d.free.Store(int64(min(usage.AvailBytes, maxDriveBytes)))
	return nil
}

// maxDriveBytes caps the free space that is recorded for a drive, so that sums over many drives
// cannot overflow.
const maxDriveBytes = math.MaxInt64 >> 13

func (d *drive) path(f File) string { return d.fs.PathJoin(d.dir, f.Name()) }
