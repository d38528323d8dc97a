package engine

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"slices"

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

// scrubPageBytes is how much Scrub verifies with one iterator, which keeps garbage from being
// deleted while it is open.
const scrubPageBytes = 4 << 20

// Scrub reads all live data from the file system, bypassing the block cache, and returns ErrCorrupt
// at the first checksum mismatch. It may run concurrently with everything except Close.
//
// If pace is not nil, Scrub calls it with the size of each table or page that it has read. pace may
// sleep: Scrub holds no resources meanwhile.
func (e *Engine) Scrub(ctx context.Context, pace func(bytes int64)) error {
	if err := e.usable(); err != nil {
		return err
	}
	if pace == nil {
		pace = func(int64) {}
	}
	if err := e.marks.verify(false); err != nil {
		return e.report(err)
	}
	if err := e.scrubTables(ctx, e.log, logDir, pace); err != nil {
		return err
	}
	if err := e.scrubTables(ctx, e.state, stateDir, pace); err != nil {
		return err
	}
	var buf []byte
	err := e.scrubPairs(ctx, e.state, pace, func(raw, b []byte) (int, error) {
		value, err := e.inline(&buf, raw, b)
		return len(value), err
	})
	if err != nil {
		return err
	}
	return e.scrubPairs(ctx, e.log, pace, func(raw, b []byte) (int, error) {
		if raw[groupLen] != logEntry {
			return len(b), nil
		}
		entry, err := e.loadEntry(raw, b)
		return len(entry.GetData()), e.report(err)
	})
}

// scrubPairs calls verify, which returns the number of bytes that it read, for each pair in db.
func (e *Engine) scrubPairs(
	ctx context.Context, db opaque, pace func(int64), verify func(raw, b []byte) (int, error),
) error {
	end := appendGroup(nil, math.MaxUint64, groupEnd)
	for next := []byte{0}; next != nil; {
		from := next
		next = nil
		var read int64
		hold := e.values.Hold()
		err := e.iterate(db, from, end, func(raw, b []byte) (bool, error) {
			if read >= scrubPageBytes {
				next = bytes.Clone(raw)
				return false, nil
			}
			if len(raw) <= groupLen {
				return false, e.report(corrupt(describeKey(raw), errors.New("key too short")))
			}
			n, err := verify(raw, b)
			read += int64(len(raw) + n)
			return true, err
		})
		hold.Release()
		if err != nil {
			return err
		}
		pace(read)
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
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

func (e *Engine) scrubTables(ctx context.Context, db opaque, store string, pace func(int64)) error {
	names, err := liveTables(asDB(db))
	if err != nil {
		return storeError(store, err)
	}
	for _, name := range names {
		path := e.fs.PathJoin(e.cfg.Dir, store, name)
		switch err := tableError(path, e.scrubTable(ctx, path)); {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, ErrCorrupt):
			// A compaction may have deleted the table in the meantime.
			if live, _ := liveTables(asDB(db)); slices.Contains(live, name) {
				return e.report(err)
			}
		case err != nil:
			return err
		}
		if info, err := e.fs.Stat(path); err == nil {
			pace(info.Size())
		}
	}
	return nil
}

func (e *Engine) scrubTable(ctx context.Context, path string) error {
	r, err := openTable(ctx, stateOptions(e, e.fs), path)
	if err != nil {
		return err
	}
	return cmp.Or(r.ValidateBlockChecksums(), r.Close())
}

func openTable(ctx context.Context, o *pebble.Options, path string) (*sstable.Reader, error) {
	f, err := o.FS.Open(path)
	if err != nil {
		return nil, err
	}
	readable, err := sstable.NewSimpleReadable(f)
	if err != nil {
		return nil, cmp.Or(err, f.Close())
	}
	r, err := sstable.NewReader(ctx, readable, o.MakeReaderOptions())
	if err != nil {
		return nil, cmp.Or(err, readable.Close())
	}
	return r, nil
}

// tableError is like storeError for a table that must exist, and must have the blocks that it lists.
func tableError(path string, err error) error {
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, io.EOF) {
		return damaged(path, err)
	}
	return storeError(path, err)
}
