package engine

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/storage/vlog"
)

// maxPointDeletes is the longest range that is deleted entry by entry. Range tombstones slow down
// every memtable iterator.
const maxPointDeletes = 32

// LogBatch collects log writes for several groups and commits them atomically. It is not safe for
// concurrent use, and a group may be in only one batch at a time.
type LogBatch struct {
	e        *Engine
	b        opaque // *pebble.Batch
	pending  map[uint64]*pendingLog
	appended vlog.Refs // value log references of new entries; released unless committed
	dropped  vlog.Refs // value log references of removed entries; released on commit
	scratch  []byte
	done     bool
}

// pendingLog is a group's log as it will be after the commit.
type pendingLog struct {
	g *logGroup
	LogState
	reset   bool            // the cache of recent entries must be cleared
	deletes bool            // the batch deletes entries
	added   []*raftpb.Entry // new entries; consecutive and ending at index Last

	unchanged uint64        // the batch overwrites only entries after this index
	payloads  entryPayloads // value log locations of the added entries
	replaced  []uint64      // the indexes of the entries that were passed to Replace
}

// NewLogBatch starts a batch. The caller must call Commit or Discard.
func (e *Engine) NewLogBatch() *LogBatch {
	return &LogBatch{e: e, pending: make(map[uint64]*pendingLog, 1)}
}

func (b *LogBatch) start(group uint64) (*pendingLog, error) {
	if b.done {
		return nil, errors.New("engine: log batch used after Commit or Discard")
	}
	if err := b.e.writable(); err != nil {
		return nil, err
	}
	if b.b == nil {
		b.b = asDB(b.e.log).NewBatch()
	}
	if p := b.pending[group]; p != nil {
		return p, nil
	}
	g, err := b.e.loadedLogGroup(group)
	if err != nil {
		return nil, err
	}
	g.mu.RLock()
	defer g.mu.RUnlock()
	p := &pendingLog{g: g, LogState: g.mu.LogState, unchanged: g.mu.Last}
	b.pending[group] = p
	return p, nil
}

// Append stores entries, replacing all existing entries from the first new index on. The entries
// must be consecutive and start in (Truncated, Last+1]. The cache retains them, so they must not be
// modified afterwards.
func (b *LogBatch) Append(group uint64, entries []*raftpb.Entry) error {
	if len(entries) == 0 {
		return nil
	}
	p, err := b.start(group)
	if err != nil {
		return err
	}
	first := entries[0].GetIndex()
	if first <= p.Truncated || first > p.Last+1 {
		return fmt.Errorf("engine: group %d: append at index %d is out of range for log (%d, %d]",
			group, first, p.Truncated, p.Last)
	}
	for i, e := range entries {
		if e.GetIndex() != first+uint64(i) {
			return fmt.Errorf("engine: group %d: append of index %d where %d was expected", group, e.GetIndex(), first+uint64(i))
		}
	}
	p.overwriteAfter(first-1, &b.dropped)
	for _, e := range entries {
		if err := b.put(p, e); err != nil {
			return err
		}
	}
	last := first + uint64(len(entries)) - 1
	if err := b.deleteEntries(group, last+1, p.Last); err != nil {
		return err
	}
	p.Last = last
	keep := 0
	for keep < len(p.added) && p.added[keep].GetIndex() < first {
		keep++
	}
	p.added = append(p.added[:keep:keep], entries...)
	return nil
}

// Replace overwrites the stored entry that has the index of e, and keeps all other entries. Raft
// assumes that an entry never changes, so Replace is only for migrating a log that Raft has not opened.
// The batch must not change the group's log in any other way.
func (b *LogBatch) Replace(group uint64, e *raftpb.Entry) error {
	p, err := b.start(group)
	if err != nil {
		return err
	}
	if index := e.GetIndex(); index <= p.Truncated || index > p.Last {
		return fmt.Errorf("engine: group %d: cannot replace entry %d of log (%d, %d]", group, index, p.Truncated, p.Last)
	}
	p.reset = true
	p.replaced = append(p.replaced, e.GetIndex())
	return b.putInline(group, e)
}

func (p *pendingLog) overwriteAfter(index uint64, dropped *vlog.Refs) {
	p.unchanged = min(p.unchanged, index)
	p.payloads = p.payloads.keep(0, index, dropped)
}

// putPayload writes e's data to the value log and a pointer record to the batch.
func (b *LogBatch) putPayload(p *pendingLog, e *raftpb.Entry) error {
	ptr, err := b.e.appender.Append(e.GetData())
	if err != nil {
		return b.e.checkAppend(err)
	}
	b.appended.Add(ptr)
	p.payloads = append(p.payloads, entryPayload{e.GetIndex(), e.GetTerm(), ptr})
	var header [entryHeaderLen]byte
	binary.LittleEndian.PutUint64(header[sumLen:], e.GetTerm())
	b.scratch = appendEntryKey(b.scratch[:0], p.g.id, e.GetIndex())
	return asBatch(b.b).Set(b.scratch, pointerRecord(b.scratch, header[:], ptr), nil)
}

// put adds e to the batch.
func (b *LogBatch) put(p *pendingLog, e *raftpb.Entry) error {
	if len(e.GetData()) >= b.e.cfg.MinPayloadBytes && e.GetType() == raftpb.EntryNormal {
		return b.putPayload(p, e)
	}
	return b.putInline(p.g.id, e)
}

// putInline encodes e directly into Pebble's buffer.
func (b *LogBatch) putInline(group uint64, e *raftpb.Entry) error {
	size := proto.Size(e)
	op := asBatch(b.b).SetDeferred(entryKeyLen, sumLen+size)
	appendEntryKey(op.Key[:0], group, e.GetIndex())
	out, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(op.Value[:sumLen], e)
	if err != nil || len(out) != sumLen+size {
		// The batch holds a partial value and must not be committed.
		b.Discard()
		return fmt.Errorf("engine: group %d: encoding entry %d (%d bytes, got %d): %w",
			group, e.GetIndex(), size, len(out)-sumLen, err)
	}
	putChecksum(op.Key, op.Value)
	return op.Finish()
}

// deleteEntries removes the log entries with indexes in [from, to].
func (b *LogBatch) deleteEntries(group, from, to uint64) error {
	if from > to {
		return nil
	}
	b.pending[group].deletes = true
	if to-from < maxPointDeletes {
		for i := from; i <= to; i++ {
			b.scratch = appendEntryKey(b.scratch[:0], group, i)
			if err := asBatch(b.b).Delete(b.scratch, nil); err != nil {
				return storeError("log", err)
			}
		}
		return nil
	}
	end := appendEntryKey(nil, group, to+1)
	return asBatch(b.b).DeleteRange(appendEntryKey(nil, group, from), end, nil)
}

// SetHardState stores a copy of hs.
func (b *LogBatch) SetHardState(group uint64, hs *raftpb.HardState) error {
	p, err := b.start(group)
	if err != nil {
		return err
	}
	value, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, sumLen, sumLen+32), hs)
	if err != nil {
		return fmt.Errorf("engine: group %d: encoding the hard state: %w", group, err)
	}
	b.scratch = appendGroup(b.scratch[:0], group, logHard)
	putChecksum(b.scratch, value)
	p.Hard = proto.Clone(hs).(*raftpb.HardState)
	return asBatch(b.b).Set(b.scratch, value, nil)
}

// Truncate removes the entries up to and including index, which has the given term. It does nothing
// if they are already removed, and fails if index is past the last entry.
func (b *LogBatch) Truncate(group, index, term uint64) error {
	p, err := b.start(group)
	if err != nil {
		return err
	}
	if index <= p.Truncated {
		return nil
	}
	if index > p.Last {
		return fmt.Errorf("engine: group %d: cannot truncate the log to index %d, beyond the "+
			"last entry %d; use Reset", group, index, p.Last)
	}
	if err := b.deleteEntries(group, p.Truncated+1, index); err != nil {
		return err
	}
	for len(p.added) > 0 && p.added[0].GetIndex() <= index {
		p.added = p.added[1:]
	}
	return b.setTruncated(p, index, term)
}

// Reset empties the log after a snapshot is installed. The next entry will be at index+1.
func (b *LogBatch) Reset(group, index, term uint64) error {
	p, err := b.start(group)
	if err != nil {
		return err
	}
	err = asBatch(b.b).DeleteRange(appendGroup(nil, group, logEntry), appendGroup(nil, group, logEntry+1), nil)
	if err != nil {
		return storeError("log", err)
	}
	p.overwriteAfter(0, &b.dropped)
	p.reset = true
	p.deletes = true
	p.added = nil
	p.Last = index
	return b.setTruncated(p, index, term)
}

func (b *LogBatch) setTruncated(p *pendingLog, index, term uint64) error {
	p.Truncated, p.TruncatedTerm = index, term
	value := binary.LittleEndian.AppendUint64(make([]byte, sumLen, sumLen+16), index)
	value = binary.LittleEndian.AppendUint64(value, term)
	b.scratch = appendGroup(b.scratch[:0], p.g.id, logTrunc)
	putChecksum(b.scratch, value)
	return asBatch(b.b).Set(b.scratch, value, nil)
}

// Commit writes the batch and, if sync is set, waits until it is durable. LogEntries and LogTerm
// see it only afterwards. If the write fails, its outcome is unknown and the engine fails with
// ErrFailed. The batch cannot be reused.
func (b *LogBatch) Commit(sync bool) error {
	if b.done {
		return errors.New("engine: log batch used after Commit or Discard")
	}
	defer b.Discard()
	if err := b.e.writable(); err != nil {
		return err
	}
	if b.b == nil || asBatch(b.b).Empty() {
		return nil
	}
	began := time.Now()
	// Sync the value log before committing pointers into it, even if sync is false. An unsynced
	// batch can reach the disk at any time, and a crash must not leave a pointer without its data.
	if b.appended != nil {
		if err := b.e.checkAppend(b.e.appender.Sync()); err != nil {
			return err
		}
		if b.e.cfg.OnPayloads != nil {
			defer b.e.cfg.OnPayloads()
		}
	}
	o := pebble.NoSync
	if sync {
		o = pebble.Sync
		_ = asBatch(b.b).LogData(b.e.marks.wal.Load().encode(), nil) // never fails; see syncMarkFS
	}
	for _, p := range b.pending {
		p.begin()
	}
	err := commit(b.e, asBatch(b.b), o)
	if err == nil && sync {
		advanceProgress(b.e, asBatch(b.b))
		b.e.cfg.OnSync(time.Since(began))
	}
	for _, p := range b.pending {
		p.end(err == nil, &b.dropped)
		if p.deletes {
			b.e.gc.logsTruncated.Store(true)
		}
	}
	if err == nil {
		b.appended = nil
		b.e.values.Release(b.dropped)
	}
	return err
}

func (p *pendingLog) begin() {
	if !p.deletes {
		return
	}
	p.g.mu.Lock()
	defer p.g.mu.Unlock()
	p.g.mu.removing = make(chan struct{})
}

// end unblocks the readers that are waiting for the batch. If the batch committed, end also updates
// the log cache and adds the value log references of the removed entries to *dropped.
func (p *pendingLog) end(committed bool, dropped *vlog.Refs) {
	p.g.mu.Lock()
	defer p.g.mu.Unlock()
	if p.deletes {
		close(p.g.mu.removing)
		p.g.mu.removing = nil
	}
	if !committed {
		return
	}
	p.g.mu.version++
	kept := p.g.mu.payloads.keep(p.Truncated, p.unchanged, dropped)
	p.g.mu.payloads = append(kept, p.payloads.keep(p.Truncated, p.Last, dropped)...)
	for _, index := range p.replaced {
		p.g.mu.payloads = p.g.mu.payloads.without(index, dropped)
	}
	t := &p.g.mu.tail
	if p.reset {
		t.clear()
	}
	// Drop cached entries past the new end of the log. Adding p.added does not always replace them,
	// because the batch may have truncated the entries that it appended.
	t.cutFrom(p.Last + 1)
	t.add(p.added)
	t.cutTo(p.Truncated)
	p.g.mu.LogState = p.LogState
}

// Discard drops an uncommitted batch.
func (b *LogBatch) Discard() {
	b.done = true
	b.e.values.Release(b.appended)
	b.appended = nil
	if b.b != nil {
		_ = asBatch(b.b).Close() // only frees memory, so the error does not matter
		b.b = nil
	}
}

// commit is the only path for committing a batch to the log or state database. Pebble may report a
// failure by logging it and returning nil, or by panicking. Either way the engine fails.
func commit(e *Engine, b *pebble.Batch, o *pebble.WriteOptions) (err error) {
	defer func() {
		if r := recover(); r != nil {
			e.fail(fmt.Errorf("engine: commit: %v", r))
			err = e.failure()
		}
	}()
	if err := b.Commit(o); err != nil {
		e.fail(fmt.Errorf("engine: commit: %w", err))
	}
	return e.failure()
}
