package engine

import (
	"bufio"
	"errors"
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

	tableBufferBytes = 128 << 10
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
	if !strings.HasSuffix(name, ".sst") {
		return f.FS.Create(name, c)
	}
	if last := f.background.last.Load(); last != nil {
		time.Sleep(tableBackoff - time.Since(*last))
	}
	file, err := f.FS.Create(name, c)
	if err != nil {
		return nil, err
	}
	return &tableFile{File: file, buf: bufio.NewWriterSize(file, tableBufferBytes)}, nil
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

// A tableFile buffers the writes of a new table, which is only appended to. Pebble makes a system call for every
// 4 KiB, and those would take a fifth of a compaction's CPU time.
type tableFile struct {
	vfs.File
	buf *bufio.Writer
}

func (f *tableFile) Write(p []byte) (int, error) { return f.buf.Write(p) }

func (f *tableFile) Sync() error {
	if err := f.buf.Flush(); err != nil {
		return err
	}
	return f.File.Sync()
}

func (f *tableFile) SyncData() error {
	if err := f.buf.Flush(); err != nil {
		return err
	}
	return f.File.SyncData()
}

func (f *tableFile) SyncTo(length int64) (fullSync bool, err error) {
	if err := f.buf.Flush(); err != nil {
		return false, err
	}
	return f.File.SyncTo(length)
}

func (f *tableFile) Close() error { return errors.Join(f.buf.Flush(), f.File.Close()) }
