package engine

import (
	"bytes"
	"errors"

	"github.com/cockroachdb/pebble/v2"
)

// LogProgress returns a number that grows with each synced LogBatch. No crash can lower it, so an
// engine that opens with a lower number than it once had has lost synced writes. The number is the
// log store's sequence number, which costs a commit nothing.
func (e *Engine) LogProgress() uint64 { return e.progress.Load() }

// advanceProgress accounts for a batch that has been synced.
func advanceProgress(e *Engine, b *pebble.Batch) {
	if b.SeqNum() == 0 {
		return // Pebble does not tell the number of a batch that exceeds its memtable
	}
	next := uint64(b.SeqNum()) + uint64(b.Count())
	for old := e.progress.Load(); old < next && !e.progress.CompareAndSwap(old, next); {
		old = e.progress.Load()
	}
}

// nextSeqNum returns the sequence number that db will assign next. db must have no open snapshots.
func nextSeqNum(db *pebble.DB) uint64 {
	snap := db.NewSnapshot()
	defer func() { _ = snap.Close() }() // never fails
	return uint64(db.Metrics().Snapshots.EarliestSeqNum)
}

// SetNote durably replaces the note, a small value that belongs to no group. It is stored with the
// log, so that it shares the log's syncs. It does not advance LogProgress.
func (e *Engine) SetNote(note []byte) error {
	if err := e.writable(); err != nil {
		return err
	}
	key := appendGroup(nil, 0, logNote)
	value := append(make([]byte, sumLen), note...)
	putChecksum(key, value)
	b := asDB(e.log).NewBatch()
	// Neither call fails on a new batch. See syncMarkFS for the second.
	_ = b.Set(key, value, nil)
	_ = b.LogData(e.marks.wal.Load().encode(), nil)
	return errors.Join(commit(e, b, pebble.Sync), b.Close())
}

// Note returns the value last passed to SetNote, or nil.
func (e *Engine) Note() (note []byte, err error) {
	if err := e.usable(); err != nil {
		return nil, err
	}
	err = readRecord(asDB(e.log), appendGroup(nil, 0, logNote), func(p []byte) error {
		note = bytes.Clone(p)
		return nil
	})
	return note, logError(0, "note", err)
}
