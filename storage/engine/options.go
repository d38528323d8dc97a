package engine

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	// logMemTableBytes is the maximum memtable size of the log store.
	logMemTableBytes   = 16 << 20
	logCacheBytes      = 8 << 20
	stateMemTableBytes = 64 << 20
	// baseLevelBytes is the size of the state store's first level below level 0.
	baseLevelBytes = 64 << 20
	// Pebble charges memtables to the block cache: one active, one flushing and one kept for reuse.
	// The cache is enlarged by that much, or it would hold no blocks at all.
	reservedMemTables  = 3
	maxCompactions     = 2
	incomingTableBytes = 64 << 20
	// incomingBytesPerSync is the number of bytes written between syncs of a received snapshot's
	// table. It matches Pebble's default for its own tables.
	incomingBytesPerSync = 512 << 10
)

func (c *Config) logMemTableSize() uint64 { return min(c.MemTableBytes/2, logMemTableBytes) }

// logOptions tunes the log store for data that is written once, synced and soon truncated. It is
// read only at startup and for lagging followers.
func logOptions(e *Engine, fs *walFS) *pebble.Options {
	o := commonOptions(e, fs, "log")
	// A separate directory lets walFS recognize WAL directory syncs. Pebble remembers the WAL path,
	// so AllowMissingWALDirs is needed to open a data directory that was moved or copied.
	o.WALDir = fs.dir
	o.Unsafe.AllowMissingWALDirs = true
	// Entries that are truncated while still in the memtable are never written to a table. A larger
	// memtable saves more such writes but costs memory and recovery time.
	o.MemTableSize = e.cfg.logMemTableSize()
	// Absorb bursts during a flush without stalling writes. Pebble also keeps this many WAL files,
	// plus one, for recycling.
	o.MemTableStopWritesThreshold = 4
	// Compactions only drop truncated entries, and reads are rare, so level 0 may grow. Every
	// table spans all groups, so each compaction rewrites most of the retained log.
	o.L0CompactionThreshold = 32
	o.LBaseMaxBytes = 1 << 30
	for i := range o.Levels {
		o.Levels[i].BlockSize = 32 << 10
		o.Levels[i].Compression = func() *block.CompressionProfile { return block.NoCompression }
	}
	o.L0CompactionFileThreshold = 1000
	o.L0StopWritesThreshold = 1000
	o.CacheSize = logCacheBytes + reservedMemTables*int64(o.MemTableSize)
	// Commits sync explicitly, and background writeback would compete with them.
	o.WALBytesPerSync = 0
	// Do not delay syncs to combine them, because the Raft host already batches syncs across
	// groups.
	o.WALMinSyncInterval = nil
	o.EnsureDefaults()
	return o
}

// stateOptions tunes the state store for random reads and writes without a WAL.
func stateOptions(e *Engine, fs vfs.FS) *pebble.Options {
	o := commonOptions(e, fs, "state")
	o.DisableWAL = true
	// A larger memtable flushes less often but leaves more Raft log to retain and replay.
	o.MemTableSize = e.cfg.MemTableBytes
	o.MemTableStopWritesThreshold = 4
	o.L0CompactionThreshold = 2 * level0Depth(o.MemTableSize) // Pebble compacts at half of the threshold
	o.L0CompactionFileThreshold = 500
	o.L0StopWritesThreshold = 1000
	o.LBaseMaxBytes = baseLevelBytes
	o.CacheSize = e.cfg.CacheBytes + reservedMemTables*int64(o.MemTableSize)
	// A Bloom filter with ten bits per key lets 99% of lookups for absent keys skip the block read.
	for i := range o.Levels {
		o.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		o.Levels[i].FilterType = pebble.TableFilter
	}
	// By default, Pebble may queue ingested tables in memory and rely on the WAL to recover them.
	// The state store has no WAL, so disable this. Incoming.Install then returns only after the
	// tables are recorded in the synced MANIFEST.
	o.Experimental.DisableIngestAsFlushable = func() bool { return true }
	o.EnsureDefaults()
	return o
}

// level0Depth returns how many flushes of the state store are compacted together.
//
// Every flush has keys from all over the base level, so each compaction of level 0 rewrites the whole
// base level. To write each byte only a few times, level 0 must first collect about as much as the
// base level holds. For example, compacting every second memtable of 5 MiB into a base level of
// 64 MiB would write each byte about ten times. The depth is limited, because a lookup may have to
// check a table of each flush.
func level0Depth(memTableBytes uint64) int {
	const minDepth, maxDepth = 2, 12
	return int(min(max(baseLevelBytes/memTableBytes, minDepth), maxDepth))
}

func commonOptions(e *Engine, fs vfs.FS, store string) *pebble.Options {
	o := &pebble.Options{
		FS:                 fs,
		MaxOpenFiles:       e.cfg.MaxOpenFiles / 2,
		FormatMajorVersion: storeFormat,
		Logger:             &storeLogger{e: e, store: store},
		// Leave CPU for requests on small machines. Flushes do not count toward this limit.
		CompactionConcurrencyRange: func() (int, int) { return 1, maxCompactions },
		EventListener: &pebble.EventListener{
			BackgroundError: func(err error) { e.backgroundError(store, err) },
			DataCorruption: func(info pebble.DataCorruptionInfo) {
				e.cfg.Logger.Error("engine: corrupt file", "store", store, "path", info.Path, "err", info.Details)
				_ = e.report(damaged(info.Path, info.Details))
			},
			WriteStallBegin: func(info pebble.WriteStallBeginInfo) {
				e.cfg.Logger.Warn("engine: writes stalled", "store", store, "reason", info.Reason)
			},
		},
	}
	for i := range o.Levels {
		o.Levels[i].Compression = func() *block.CompressionProfile { return block.FastestCompression }
	}
	return o
}

// healthFS wraps the file system to report slow operations.
func (e *Engine) healthFS() vfs.FS {
	if e.cfg.DiskSlowAfter < 0 {
		return e.marks
	}
	fs, closer := vfs.WithDiskHealthChecks(e.marks, e.cfg.DiskSlowAfter, nil, func(info vfs.DiskSlowInfo) {
		e.cfg.Logger.Warn("engine: slow disk", "path", info.Path, "op", info.OpType.String(), "took", info.Duration)
		if e.cfg.OnDiskSlow != nil {
			e.cfg.OnDiskSlow(info.Path, info.Duration)
		}
	})
	e.health = closer
	return fs
}

// damaged wraps the first line of a Pebble error in ErrCorrupt.
func damaged(where string, err error) error {
	line, _, _ := strings.Cut(err.Error(), "\n")
	return fmt.Errorf("%w: %s: %s", ErrCorrupt, where, line)
}

// closeStore closes db and converts a panic, such as for a leaked iterator, to an error.
func closeStore(db *pebble.DB) (err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("engine: Pebble panicked during Close: %v", r)
		}
	}()
	return db.Close()
}

// storeError translates a Pebble error into this package's errors.
func storeError(where string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, pebble.ErrClosed):
		return ErrClosed
	case pebble.IsCorruptionError(err):
		return damaged(where, err)
	}
	return pathError(where, err)
}

// backgroundError reports a failed flush or compaction and records the failure, so that storeFS
// delays Pebble's retries.
func (e *Engine) backgroundError(store string, err error) {
	e.background.record()
	_ = e.report(storeError(store, err))
	e.cfg.Logger.Error("engine: flush or compaction failed; retrying", "store", store, "err", err)
	if e.cfg.OnBackgroundError != nil {
		e.cfg.OnBackgroundError(fmt.Errorf("engine: flush or compact the %s store: %w", store, err))
	}
}

// storeLogger adapts slog to pebble.Logger.
type storeLogger struct {
	e     *Engine
	store string
}

func (l *storeLogger) Infof(format string, args ...any) {
	if l.e.cfg.Logger.Enabled(context.Background(), slogPebble) {
		l.e.cfg.Logger.Log(context.Background(), slogPebble, fmt.Sprintf(format, args...), "store", l.store)
	}
}

func (l *storeLogger) Errorf(format string, args ...any) {
	l.e.cfg.Logger.Error(fmt.Sprintf(format, args...), "store", l.store)
}

// Fatalf marks the engine as failed instead of exiting the process. Pebble calls it mainly when it
// cannot write the MANIFEST. Returning is safe because every commit checks for failure afterwards.
func (l *storeLogger) Fatalf(format string, args ...any) {
	err := fmt.Errorf("engine: %s store: %s", l.store, fmt.Sprintf(format, args...))
	for _, arg := range args {
		if cause, ok := arg.(error); ok && vfs.IsNoSpaceError(cause) {
			// Wrap the cause so that callers can recognize a full disk.
			err = fmt.Errorf("engine: %s store: %w", l.store, cause)
		}
	}
	l.e.fail(err)
}

// flushStore flushes db and waits. It gives up after flushAttempts background errors.
func (e *Engine) flushStore(db opaque, name string) error {
	if err := e.failure(); err != nil {
		return err
	}
	before := e.background.count.Load()
	done, err := asDB(db).AsyncFlush()
	if err != nil {
		return storeError(name, err)
	}
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-done:
			return e.failure()
		case <-tick.C:
			if err := e.failure(); err != nil {
				return err
			}
			if n := e.background.count.Load() - before; n >= flushAttempts {
				return fmt.Errorf("engine: flushing the %s store failed %d times (see the log); free space on its disk", name, n)
			}
		}
	}
}
