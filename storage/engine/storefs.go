package engine

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	slogPebble    = slog.LevelDebug - 2
	flushAttempts = 3
	tableBackoff  = 200 * time.Millisecond
)

// backgroundErrors counts failed flushes and compactions.
type backgroundErrors struct {
	count atomic.Uint64
	// last is the time of the latest failure. It keeps the monotonic reading so that a wall clock
	// change cannot extend the backoff.
	last atomic.Pointer[time.Time]
}

func (b *backgroundErrors) record() {
	now := time.Now()
	b.last.Store(&now)
	b.count.Add(1)
}

// storeFS adds backoff to failing flushes, which Pebble retries in a tight loop. It sleeps when a
// table is created because, unlike in event callbacks, Pebble holds no lock there.
//
// It also keeps files from being deleted or recycled after the engine has failed. Pebble does not
// expect to survive a failed MANIFEST update, and may then discard files that the MANIFEST on disk
// still needs.
type storeFS struct {
	vfs.FS
	background *backgroundErrors
	failure    func() error
}

func (f *storeFS) Unwrap() vfs.FS { return f.FS }

func (f *storeFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := f.failure(); err != nil && f.PathBase(f.PathDir(name)) == walDir {
		// Create no WAL segment after a failure. The current one may be incomplete, which Pebble
		// tolerates only in the last segment.
		return nil, err
	}
	if strings.HasSuffix(name, ".sst") {
		if last := f.background.last.Load(); last != nil {
			time.Sleep(tableBackoff - time.Since(*last))
		}
	}
	return f.FS.Create(name, c)
}

func (f *storeFS) Remove(name string) error {
	if err := f.failure(); err != nil && !strings.HasPrefix(f.PathBase(name), preparedPrefix) {
		return err
	}
	return f.FS.Remove(name)
}

func (f *storeFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := f.failure(); err != nil {
		return nil, err
	}
	return f.FS.ReuseForWrite(from, to, c)
}
