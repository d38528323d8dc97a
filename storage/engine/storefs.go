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
type storeFS struct {
	vfs.FS
	background *backgroundErrors
}

func (f *storeFS) Unwrap() vfs.FS { return f.FS }

func (f *storeFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if strings.HasSuffix(name, ".sst") {
		if last := f.background.last.Load(); last != nil {
			time.Sleep(tableBackoff - time.Since(*last))
		}
	}
	return f.FS.Create(name, c)
}
