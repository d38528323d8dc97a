package engine

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/vlog"
)

var (
	// ErrCorrupt means a checksum mismatch or a damaged file. The message names the file or key.
	ErrCorrupt = errors.New("engine: corrupt")
	// ErrClosed is returned after Close.
	ErrClosed = errors.New("engine: closed")
	// ErrCompacted means that the entry was removed by log truncation.
	ErrCompacted = errors.New("engine: entry compacted")
	// ErrUnavailable means that the index is past the end of the log.
	ErrUnavailable = errors.New("engine: entry not in the log")
	// ErrFormat means that the directory was written by a newer version or by another program.
	ErrFormat = errors.New("engine: incompatible data directory")
	// ErrFailed means that a disk write failed. Synced writes are safe, but new writes are rejected
	// until the engine is reopened.
	ErrFailed = errors.New("engine: stopped after a failed write")
)

const (
	// MinOpenFiles is the number of files that Pebble may keep open regardless of Config.MaxOpenFiles.
	MinOpenFiles = 150
	// DefaultOpenFiles is the default of Config.MaxOpenFiles.
	DefaultOpenFiles = 2000
)

// Config configures an Engine.
type Config struct {
	Dir        string // directory for the Raft logs, applied state and value log
	FS         vfs.FS // default fsutil.Private
	CacheBytes int64  // block cache size of the state store; default 64 MiB
	Logger     *slog.Logger
	// OnSync is called with the duration of each synced log write. It must not block.
	OnSync func(took time.Duration)

	// MemTableBytes is the size of the state store's memtables. Those of the log store are half as
	// large, up to 16 MiB. The default is 64 MiB.
	MemTableBytes uint64
	// MaxOpenFiles is the approximate limit on the files that the two stores keep open.
	MaxOpenFiles int
	// LogCacheBytes limits the recent entries cached across all groups. Older entries are read from
	// disk. The default is 64 MiB.
	LogCacheBytes int64
	// OnFatal is called once, on its own goroutine, when a write fails (see ErrFailed). It may call
	// Close.
	OnFatal func(err error)
	// OnCorruption is called whenever a read, a compaction or Scrub finds damaged data on disk. It
	// must not block.
	OnCorruption func(err error)
	// Salvage makes Open ignore a damaged format file and discard the damaged end of a WAL segment
	// or MANIFEST instead of returning ErrCorrupt. This can lose synced writes.
	Salvage bool
	// OnDiskSlow is called while a file operation exceeds DiskSlowAfter. It must not block.
	OnDiskSlow func(path string, took time.Duration)
	// DiskSlowAfter is how long a file operation may take before OnDiskSlow is called. The default
	// is 2 s. A negative value disables the check.
	DiskSlowAfter time.Duration
	// OnBackgroundError is called when a flush or compaction fails, usually on a full disk. Pebble
	// retries, and DurableApplied does not advance until a flush succeeds. The callback must not
	// block.
	OnBackgroundError func(err error)

	// MinPayloadBytes is the minimum size at which entries and values are stored in the value log.
	// The default is 8 KiB.
	MinPayloadBytes int
	// SegmentBytes is the approximate size of a value log segment. The default is 64 MiB.
	SegmentBytes int64
	// OnPayloads, if set, is called after each log commit that grew the value log.
	OnPayloads func()

	// KeepIncoming makes Open recover partially received snapshots. See RecoveredIncoming.
	KeepIncoming bool

	// DisableWALPrefill skips zero-filling new WAL segments, which is useless on an in-memory file
	// system.
	DisableWALPrefill bool

	// walBytes is the size of prefilled WAL segments. A negative value disables prefilling.
	walBytes int64
}

func (c Config) withDefaults() Config {
	if c.FS == nil {
		c.FS = fsutil.Private
	}
	if c.CacheBytes == 0 {
		c.CacheBytes = 64 << 20
	}
	if c.MemTableBytes == 0 {
		c.MemTableBytes = stateMemTableBytes
	}
	if c.LogCacheBytes == 0 {
		c.LogCacheBytes = 64 << 20
	}
	c.MaxOpenFiles = cmp.Or(c.MaxOpenFiles, DefaultOpenFiles)
	c.MinPayloadBytes = cmp.Or(c.MinPayloadBytes, 8<<10)
	c.SegmentBytes = cmp.Or(c.SegmentBytes, 64<<20)
	if c.DisableWALPrefill {
		c.walBytes = -1
	}
	if c.walBytes == 0 {
		// A WAL segment can be slightly larger than its memtable, so add 10%, as Pebble does when it
		// preallocates one.
		c.walBytes = int64(c.logMemTableSize()) * 11 / 10
	}
	if c.DiskSlowAfter == 0 {
		c.DiskSlowAfter = 2 * time.Second
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.OnSync == nil {
		c.OnSync = func(time.Duration) {}
	}
	return c
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	switch {
	case c.Dir == "":
		return errors.New("engine: Dir is required")
	case c.CacheBytes < 0:
		return fmt.Errorf("engine: CacheBytes is %d, must not be negative", c.CacheBytes)
	case c.MinPayloadBytes < 0:
		return fmt.Errorf("engine: MinPayloadBytes is %d, must not be negative", c.MinPayloadBytes)
	case c.SegmentBytes < 0 || c.SegmentBytes > 1<<30:
		return fmt.Errorf("engine: SegmentBytes is %d, want at most 1 GiB", c.SegmentBytes)
	case c.LogCacheBytes < 0:
		return fmt.Errorf("engine: LogCacheBytes is %d, must not be negative", c.LogCacheBytes)
	}
	return nil
}

// Engine stores the Raft logs and the applied state of all groups on a node. It is safe for
// concurrent use.
type Engine struct {
	cfg    Config
	fs     vfs.FS // cfg.FS with health checks and flush backoff
	log    opaque // *pebble.DB
	state  opaque // *pebble.DB
	health io.Closer
	wals   *walFS
	marks  *syncMarkFS

	values   *vlog.Log
	appender *vlog.Writer // writes large entries and values to the value log
	gc       collector

	format atomic.Uint32 // see Format
	closed atomic.Bool
	failed atomic.Pointer[failure]

	background backgroundErrors

	keysRead  atomic.Uint64 // see Metrics.KeysRead
	logCached atomic.Int64  // total bytes of cached log entries in all groups
	progress  atomic.Uint64 // see LogProgress
	torn      atomic.Bool   // see TornLog

	mu struct {
		sync.Mutex
		logs         map[uint64]*logGroup
		groups       map[uint64]*groupState
		nextIncoming uint64
		recovered    []*Incoming
	}
}

type failure struct{ err error }

// Open opens or creates the Raft log and state databases in cfg.Dir. It returns ErrCorrupt or
// ErrFormat if their contents are unusable. Damage within a table or the value log affects only
// some groups, so it goes to cfg.OnCorruption instead, and fails the reads that meet it.
func Open(cfg Config) (_ *Engine, err error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	e := &Engine{cfg: cfg.withDefaults()}
	e.mu.logs = make(map[uint64]*logGroup)
	e.mu.groups = make(map[uint64]*groupState)
	format, err := prepareDir(e.cfg.FS, e.cfg.Dir)
	if err != nil && !(e.cfg.Salvage && errors.Is(err, ErrCorrupt)) {
		return nil, err
	}
	e.format.Store(format)
	if e.marks, err = openSyncMarks(e.cfg.FS, e.cfg.Dir); err != nil {
		return nil, err
	}
	e.fs = &storeFS{FS: e.healthFS(), background: &e.background, failure: e.failure}
	fs := e.fs
	defer func() {
		if err != nil {
			// After a failed write, Pebble can return errors that look like corruption.
			err = errors.Join(cmp.Or(e.failure(), err), e.closeStores(), e.marks.Close())
		}
	}()
	// Verify the files before opening the databases, because Pebble deletes the files that it
	// considers obsolete.
	if e.cfg.Salvage {
		err = e.marks.forget(func(string) bool { return true })
	} else {
		err = e.verifyFiles()
	}
	if err != nil {
		return nil, err
	}
	if e.values, err = vlog.Open(fs, e.valuesPath(), e.cfg.SegmentBytes); err != nil {
		return nil, pathError(e.valuesPath(), err)
	}
	e.appender = e.values.NewWriter()
	if err := e.findIncoming(); err != nil {
		return nil, err
	}
	logPath := fs.PathJoin(e.cfg.Dir, logDir)
	if e.wals, err = newWALFS(fs, fs.PathJoin(logPath, walDir), e.cfg.walBytes, e.fail); err != nil {
		return nil, pathError(logPath, err)
	}
	if e.log, err = openStore(logPath, logOptions(e, e.wals)); err != nil {
		return nil, err
	}
	statePath := fs.PathJoin(e.cfg.Dir, stateDir)
	if e.state, err = openStore(statePath, stateOptions(e, fs)); err != nil {
		return nil, err
	}
	e.marks.opened.Store(true)
	e.progress.Store(nextSeqNum(asDB(e.log)))
	// In salvage mode the engine is only read, so it can do without reference counts.
	if err := e.beginCensus(); err != nil && !e.cfg.Salvage {
		return nil, fmt.Errorf("open %s: %w", e.cfg.Dir, err)
	}
	return e, nil
}

// Close flushes and closes the log and state databases. All snapshots must be closed first. A
// failed engine is not flushed.
func (e *Engine) Close() error {
	if e.closed.Swap(true) {
		return ErrClosed
	}
	segmentErr := e.appender.CloseSegment()
	var err error
	if e.failed.Load() == nil {
		// The log store is already durable, but flush it too so that the next Open needs no WAL.
		err = errors.Join(segmentErr, e.flushState(), e.flushStore(e.log, "log"))
	}
	if err = errors.Join(err, e.closeStores()); err == nil && e.failed.Load() == nil {
		err = e.marks.forget(isWAL) // the WAL is obsolete now, so the next Open need not verify it
	}
	return errors.Join(err, e.marks.Close())
}

func (e *Engine) closeStores() error {
	errs := []error{e.gc.census.close()}
	if asDB(e.state) != nil {
		errs = append(errs, closeStore(asDB(e.state)))
	}
	if asDB(e.log) != nil {
		errs = append(errs, closeStore(asDB(e.log)))
	}
	if e.wals != nil {
		errs = append(errs, e.wals.Close())
	}
	if e.health != nil {
		errs = append(errs, e.health.Close())
	}
	return errors.Join(errs...)
}

// usable returns ErrClosed after Close.
func (e *Engine) usable() error {
	if e.closed.Load() {
		return ErrClosed
	}
	return nil
}

// writable returns an error if the engine has failed or is closed.
func (e *Engine) writable() error {
	if err := e.failure(); err != nil {
		return err
	}
	return e.usable()
}

func (e *Engine) failure() error {
	if f := e.failed.Load(); f != nil {
		return fmt.Errorf("%w: %w", ErrFailed, f.err)
	}
	return nil
}

// fail marks the engine as failed, so that it rejects all further writes. Only the first error is
// kept.
func (e *Engine) fail(err error) {
	if !e.failed.CompareAndSwap(nil, &failure{err}) {
		return
	}
	e.cfg.Logger.Error("engine: disk write failed; rejecting further writes", "dir", e.cfg.Dir, "err", err)
	if e.cfg.OnFatal != nil {
		// Use a new goroutine, because Pebble may hold locks here and an OnFatal that calls Close
		// would deadlock.
		go e.cfg.OnFatal(err)
	}
}
