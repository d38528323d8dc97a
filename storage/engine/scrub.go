package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"
)

// report passes err to Config.OnCorruption if it is ErrCorrupt, and returns it. It must be used
// only for data that was read from the local disk.
func (e *Engine) report(err error) error {
	if e.cfg.OnCorruption != nil && errors.Is(err, ErrCorrupt) {
		e.cfg.OnCorruption(err)
	}
	return err
}

// Scrub reads all live data from the file system, bypassing the block cache, and returns ErrCorrupt
// at the first checksum mismatch. It may run concurrently with everything except Close.
func (e *Engine) Scrub(ctx context.Context) error {
	if err := e.usable(); err != nil {
		return err
	}
	if err := e.marks.verify(false); err != nil {
		return e.report(err)
	}
	if err := e.scrubTables(ctx, e.log, logDir); err != nil {
		return err
	}
	if err := e.scrubTables(ctx, e.state, stateDir); err != nil {
		return err
	}
	defer e.values.Hold().Release()
	var buf []byte
	err := e.iterateAll(e.state, func(raw, b []byte) error {
		_, err := e.inline(&buf, raw, b)
		return errors.Join(err, ctx.Err())
	})
	if err != nil {
		return err
	}
	return e.iterateAll(e.log, func(raw, b []byte) (err error) {
		if raw[groupLen] == logEntry {
			_, err = e.loadEntry(raw, b)
		}
		return errors.Join(err, ctx.Err())
	})
}

// liveTables returns the file names of db's tables.
func liveTables(db *pebble.DB) (names []string, err error) {
	levels, err := db.SSTables()
	for _, t := range slices.Concat(levels...) {
		names = append(names, fmt.Sprintf("%s.sst", t.BackingSSTNum))
	}
	slices.Sort(names)
	return slices.Compact(names), err
}

func (e *Engine) scrubTables(ctx context.Context, db *pebble.DB, store string) error {
	names, err := liveTables(db)
	if err != nil {
		return storeError(store, err)
	}
	for _, name := range names {
		path := e.fs.PathJoin(e.cfg.Dir, store, name)
		var errno syscall.Errno
		switch err := e.scrubTable(ctx, path); {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.As(err, &errno) && errno != syscall.ENOENT:
			return pathError(path, err)
		case err != nil:
			// A compaction may have deleted the table in the meantime.
			if live, _ := liveTables(db); slices.Contains(live, name) {
				return e.report(damaged(path, err))
			}
		}
	}
	return nil
}

func (e *Engine) scrubTable(ctx context.Context, path string) error {
	f, err := e.fs.Open(path)
	if err != nil {
		return err
	}
	readable, err := sstable.NewSimpleReadable(f)
	if err != nil {
		return errors.Join(err, f.Close())
	}
	r, err := sstable.NewReader(ctx, readable, e.stateOptions(e.fs).MakeReaderOptions())
	if err != nil {
		return errors.Join(err, readable.Close())
	}
	return errors.Join(r.ValidateBlockChecksums(), r.Close())
}
