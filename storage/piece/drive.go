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

	"github.com/kvd-io/kvd/internal/fsutil"
)

const (
	// maxCalls limits a drive's concurrent calls, and so the buffers that it can hold if it hangs.
	maxCalls = 16
	// stallAfter is how long a call may take before its drive counts as hung.
	stallAfter = 15 * time.Second
	// faultTime is how long a drive gets no new copies after it has failed to store one.
	faultTime = 10 * time.Second
)

var errStalled = fmt.Errorf("a read or write has not returned for %v", stallAfter)

// A drive is one directory of a Store.
type drive struct {
	fs      vfs.FS
	dir     string
	log     *slog.Logger
	changed func() // see Store.Generation

	calls    chan struct{} // a semaphore
	loaded   atomic.Bool   // its files are in the index
	prepared atomic.Bool   // the directory exists and is durable
	reserved atomic.Int64  // the bytes that open copies have yet to write
	free     atomic.Int64  // the bytes that were available when last measured

	leftovers atomic.Pointer[[]Leftovers] // as of the latest sweep

	mu       sync.Mutex
	overdue  int           // calls that have been given up and have not returned
	stalled  chan struct{} // closed while there are any
	fault    error         // the latest failure
	failedAt time.Time
}

// hung returns a channel that is closed while the drive hangs.
func (d *drive) hung() <-chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stalled
}

// acquire takes a semaphore that is held during calls of the drive.
func (d *drive) acquire(ctx context.Context, semaphore chan<- struct{}) error {
	hung := d.hung()
	select {
	case <-hung:
		return errStalled
	default:
	}
	select {
	case semaphore <- struct{}{}:
		return nil
	case <-hung:
		return errStalled
	case <-ctx.Done():
		return ctx.Err()
	}
}

// call runs f, which uses the file system, on another goroutine. It stops waiting if ctx is done or f hangs.
// No other call starts until a hung one has returned.
func (d *drive) call(ctx context.Context, f func() error) error { return d.callWith(ctx, func() {}, f) }

// callWith is like call for an f that uses a buffer. It calls release once f has returned or will never run.
func (d *drive) callWith(ctx context.Context, release func(), f func() error) error {
	if err := d.acquire(ctx, d.calls); err != nil {
		release()
		return err
	}
	result := make(chan error, 2)
	returned := make(chan struct{})
	watchdog := time.AfterFunc(stallAfter, func() {
		d.addOverdue(1)
		result <- errStalled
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
		d.log.Error("a drive for written data hangs; other nodes will replace its copies", "err", errStalled)
	default:
		return
	}
	d.changed()
}

// fail keeps new copies off the drive for a while.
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
		return errStalled
	case !d.loaded.Load() || time.Since(d.failedAt) < faultTime:
		return d.fault
	}
	return nil
}

// list returns the drive's files, once their names are durable. A process that was killed may have left
// some that are not.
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

// prepare creates the directory and makes it durable. It must run within a call.
func (d *drive) prepare() error {
	if d.prepared.Load() {
		return nil
	}
	// The parent may be new too, even if it exists: a process may have died before it had synced it.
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

// measure updates d.free. It must run within a call.
func (d *drive) measure() error {
	usage, err := d.fs.GetDiskUsage(d.existingDir(d.dir))
	if errors.Is(err, vfs.ErrUnsupported) { // an in-memory file system
		usage.AvailBytes = math.MaxUint64
	} else if err != nil {
		return fmt.Errorf("check free space: %w", err)
	}
	d.free.Store(int64(min(usage.AvailBytes, maxDriveBytes)))
	return nil
}

// maxDriveBytes keeps sums of sizes from overflowing.
const maxDriveBytes = math.MaxInt64 >> 13

func (d *drive) path(f File) string { return d.fs.PathJoin(d.dir, f.Name()) }
