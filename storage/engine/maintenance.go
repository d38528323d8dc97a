package engine

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
)

// Flush makes all applied state durable. It fails if the disk stays full.
func (e *Engine) Flush() error {
	if err := e.writable(); err != nil {
		return err
	}
	return e.flushStore(e.state, "state")
}

// Checkpoint writes a consistent copy of both stores to dir, which must not exist. Tables are
// hard-linked where possible. The copy can be passed to Open.
//
// The state is copied first and log truncation is blocked meanwhile, so the copied log covers the
// copied state's applied index.
func (e *Engine) Checkpoint(dir string) error {
	if err := e.Flush(); err != nil {
		return err
	}
	if _, err := e.fs.Stat(dir); err == nil {
		return fmt.Errorf("engine: checkpoint directory %s already exists", dir)
	}
	if err := makeDir(e.fs, dir); err != nil {
		return err
	}
	e.truncateMu.Lock()
	defer e.truncateMu.Unlock()
	if err := e.state.Checkpoint(e.fs.PathJoin(dir, stateDir)); err != nil {
		return storeError(dir, err)
	}
	if err := e.log.Checkpoint(e.fs.PathJoin(dir, logDir), pebble.WithFlushedWAL()); err != nil {
		return storeError(dir, err)
	}
	if err := e.moveWALs(e.fs.PathJoin(dir, logDir)); err != nil {
		return err
	}
	// Write the format file last, so that Open rejects an incomplete copy.
	return writeFormat(e.fs, dir)
}

// moveWALs moves a checkpoint's WAL segments into the subdirectory where Open expects them.
func (e *Engine) moveWALs(log string) error {
	wals := e.fs.PathJoin(log, walDir)
	if err := makeDir(e.fs, wals); err != nil {
		return err
	}
	names, err := e.fs.List(log)
	if err != nil {
		return pathError(log, err)
	}
	for _, name := range names {
		if !isWAL(name) {
			continue
		}
		if err := e.fs.Rename(e.fs.PathJoin(log, name), e.fs.PathJoin(wals, name)); err != nil {
			return pathError(log, err)
		}
	}
	return errors.Join(syncDir(e.fs, wals), syncDir(e.fs, log))
}

// Metrics describes the engine's disk use and health.
type Metrics struct {
	LogBytes   uint64 // disk space used by the log store, including its WAL
	StateBytes uint64 // disk space used by the state store
	FreeBytes  uint64 // available space on the file system, or 0 if unknown

	LogCachedBytes   int64  // size of the cached log entries
	BackgroundErrors uint64 // failed flushes and compactions since Open
	Failed           bool   // see ErrFailed
}

// Metrics returns the current metrics, or the zero value after Close.
func (e *Engine) Metrics() Metrics {
	if e.usable() != nil {
		return Metrics{}
	}
	m := Metrics{
		LogBytes:         e.log.Metrics().DiskSpaceUsage(),
		StateBytes:       e.state.Metrics().DiskSpaceUsage(),
		LogCachedBytes:   e.logCached.Load(),
		BackgroundErrors: e.background.count.Load(),
		Failed:           e.failed.Load() != nil,
	}
	if u, err := e.fs.GetDiskUsage(e.cfg.Dir); err == nil {
		m.FreeBytes = u.AvailBytes
	}
	return m
}
