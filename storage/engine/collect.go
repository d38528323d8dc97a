package engine

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvd-io/kvd/storage/vlog"
)

const (
	// garbageTrigger is the ratio of garbage to live data at which compaction starts. Compaction
	// scans the state store and truncates Raft logs, so it is not worthwhile below this ratio.
	garbageTrigger = 0.25
	// A segment is compacted if at most this fraction of it is live, so compaction normally copies
	// no more than it frees.
	maxLive        = 0.5
	maxLiveLowDisk = 0.95
	// passSegments limits the data that one call to Collect copies, as a multiple of the segment
	// size.
	passSegments = 16
	// flushSegments forces a flush of the state store once this many segments' worth of large
	// values has been applied. Raft logs can be truncated only after a flush, and Pebble would
	// rarely flush by itself, because its memtable holds only small pointers to these values.
	flushSegments = 4
	// planBytes limits the keys that one scan remembers for later calls to Collect.
	planBytes = 32 << 20
)

// collector holds the state of garbage collection.
type collector struct {
	unflushed     atomic.Int64 // bytes of large values applied since the last Flush
	deleted       atomic.Bool  // values in Pebble were deleted since the last shrinkStores
	logsTruncated atomic.Bool  // a log was truncated since the last shrinkStores
	relocated     atomic.Uint64
	reclaimed     atomic.Uint64

	sync.Mutex // serializes Collect and guards the fields below
	census     census
	// stuck holds, by segment, the referenced bytes that compaction could not move because they are
	// damaged or belong to an incoming snapshot. The segment is skipped until that count changes.
	stuck    vlog.Refs
	selected map[uint64]bool // segments that the previous Collect chose for compaction
	// plan holds, by segment, the keys that pointed into it at the last scan of the state store.
	plan  map[uint64][][]byte
	scans int // for tests
}

// CollectOptions configures Engine.Collect.
type CollectOptions struct {
	// LowDisk makes Collect reclaim space even at a high cost in I/O.
	LowDisk bool
	// TruncateLog requests that a group's log be truncated up to a durably applied index. It may take
	// effect later or not at all.
	TruncateLog func(group, index uint64)
}

// Collect performs one round of garbage collection and should be called about once per second. It
// moves the live values out of mostly unused segments and deletes unreferenced segments. It may run
// concurrently with everything except Close. The first call scans the state store, and if it finds
// damage, nothing is collected.
func (e *Engine) Collect(ctx context.Context, o CollectOptions) error {
	e.gc.Lock()
	defer e.gc.Unlock()
	if err := e.writable(); err != nil {
		return err
	}
	// Drain the write buffers into Pebble, so that the Raft logs of idle groups can be truncated
	// after Pebble's next flush.
	if err := e.drain(); err != nil {
		return err
	}
	if err := e.finishCensus(ctx); err != nil || e.gc.census.damage != nil {
		return err
	}
	// Delete unreferenced segments first, because compaction needs free space.
	if err := e.purge(); err != nil {
		return err
	}
	if e.gc.unflushed.Load() >= flushSegments*e.cfg.SegmentBytes {
		if err := e.Flush(); err != nil {
			return err
		}
	}
	if err := errors.Join(e.compact(ctx, o), e.purge()); err != nil || !o.LowDisk {
		return err
	}
	return e.shrinkStores(ctx, o)
}

// purge deletes unreferenced value log segments. It first makes the Raft log and the applied state
// durable, because a crash would otherwise restore pointers that were deleted, truncated or
// relocated.
func (e *Engine) purge() error {
	freed, err := e.values.Purge(func() error {
		if err := e.Flush(); err != nil {
			return err
		}
		return e.syncLog()
	})
	e.gc.reclaimed.Add(uint64(freed))
	return err
}

func (e *Engine) syncLog() error {
	b := asDB(e.log).NewBatch()
	return errors.Join(b.LogData(nil, nil), commit(e, b, pebble.Sync), b.Close())
}

// segmentUse describes a candidate for compaction. It is gathered without stopping writes and only
// guides policy; the reference counts decide what is deleted.
type segmentUse struct {
	vlog.Segment
	live      int64             // referenced bytes, excluding applied log entries
	logs      map[uint64]uint64 // group ID to the index of its last applied log entry in the segment
	unapplied bool              // the segment holds an entry that cannot be truncated yet
}

func (u *segmentUse) liveFraction() float64 { return float64(u.live) / float64(u.Size) }

func (e *Engine) segmentUses() ([]*segmentUse, error) {
	var uses []*segmentUse
	byNumber := map[uint64]*segmentUse{}
	for _, s := range e.values.Segments() {
		if s.Size > 0 && (s.Refs > 0 || s.Writing) {
			byNumber[s.Number] = &segmentUse{Segment: s, live: s.Refs}
			uses = append(uses, byNumber[s.Number])
		}
	}
	for _, g := range e.logGroups() {
		g.mu.RLock()
		payloads := slices.Clone(g.mu.payloads)
		g.mu.RUnlock()
		if len(payloads) == 0 {
			continue
		}
		m, err := e.Group(g.id).Meta()
		if err != nil {
			return nil, err
		}
		for _, p := range payloads {
			switch u := byNumber[p.ptr.Segment]; {
			case u == nil || int64(p.ptr.Offset) >= u.Size: // skip entries appended during this call
			case p.index > m.Applied:
				u.unapplied = true
			default:
				if u.logs == nil {
					u.logs = map[uint64]uint64{}
				}
				u.logs[g.id] = p.index
				u.live -= int64(p.ptr.Length)
			}
		}
	}
	return uses, nil
}

// victims returns the segments worth compacting, emptiest first.
func (e *Engine) victims(lowDisk bool) ([]*segmentUse, error) {
	uses, err := e.segmentUses()
	if err != nil || len(uses) == 0 {
		return nil, err
	}
	limit := maxLive
	if lowDisk {
		limit = maxLiveLowDisk
	}
	var victims []*segmentUse
	live := asDB(e.state).Metrics().Total().TablesSize
	garbage := int64(0)
	for _, u := range uses {
		live += u.live
		if refs, stuck := e.gc.stuck[u.Number]; stuck && refs == u.Refs {
			continue
		}
		if !u.unapplied && u.liveFraction() <= limit {
			victims = append(victims, u)
			garbage += u.Size - u.live
		}
	}
	if !lowDisk && (garbage < e.cfg.SegmentBytes/8 || float64(garbage) < garbageTrigger*float64(live)) {
		// There is too little garbage to start on new segments. Only finish those that an earlier
		// call to Collect selected.
		victims = slices.DeleteFunc(victims, func(u *segmentUse) bool { return !e.gc.selected[u.Number] })
	}
	e.gc.selected = map[uint64]bool{}
	for _, u := range victims {
		e.gc.selected[u.Number] = true
	}
	slices.SortStableFunc(victims, func(a, b *segmentUse) int { return cmp.Compare(a.liveFraction(), b.liveFraction()) })
	return victims, nil
}

// compact removes the references to mostly unused segments, so that purge can delete them. It first
// requests truncation of the Raft log entries in a segment. Once those are gone, usually in a later
// call to Collect, it copies the remaining values to a new segment.
func (e *Engine) compact(ctx context.Context, o CollectOptions) error {
	victims, err := e.victims(o.LowDisk)
	if err != nil || len(victims) == 0 {
		e.gc.plan = nil
		return err
	}
	budget := min(passSegments*e.cfg.SegmentBytes, e.freeBytes()/2)
	cuts, sources := map[uint64]uint64{}, map[uint64]bool{}
	for _, u := range victims {
		if u.Writing {
			if err := e.checkAppend(e.appender.CloseSegment()); err != nil {
				return err
			}
		}
		for group, index := range u.logs {
			cuts[group] = max(cuts[group], index)
		}
		if !u.Writing && len(u.logs) == 0 && u.live > 0 && u.live <= budget {
			sources[u.Number] = true
			budget -= u.live
		}
	}
	if err := e.truncateLogs(cuts, o); err != nil || len(sources) == 0 {
		return err
	}
	e.cfg.Logger.Info("engine: compacting the value log", "segments", len(sources))
	scanned, err := e.planRelocation(ctx, sources, victims)
	if err != nil {
		return err
	}
	if err := e.relocate(ctx, sources); err != nil {
		return err
	}
	stuck := vlog.Refs{}
	for _, s := range e.values.Segments() {
		// An old plan lacks the values of snapshots that were installed since.
		if s.Refs > 0 && ((scanned && sources[s.Number]) || e.gc.stuck[s.Number] == s.Refs) {
			stuck[s.Number] = s.Refs
		}
	}
	e.gc.stuck = stuck
	return nil
}

// truncateLogs takes an applied index for each group. It makes the applied state durable up to
// those indexes and then requests that each group's Raft log be truncated there.
func (e *Engine) truncateLogs(cuts map[uint64]uint64, o CollectOptions) error {
	for _, group := range slices.Sorted(maps.Keys(cuts)) {
		durable, err := e.Group(group).DurableApplied()
		if err == nil && durable < cuts[group] {
			err = e.Flush()
		}
		if err != nil {
			return err
		}
		o.TruncateLog(group, cuts[group])
	}
	return nil
}

// relocation is a value that has been copied to a new segment, but whose key still points to the
// original.
type relocation struct {
	key      []byte
	from, to vlog.Pointer
}

// planRelocation makes sure that the plan covers the sources, and reports whether that took a scan of
// the state store. A scan also plans the other victims, so that it serves many calls to Collect.
func (e *Engine) planRelocation(
	ctx context.Context, sources map[uint64]bool, victims []*segmentUse,
) (scanned bool, err error) {
	for number := range sources {
		scanned = scanned || e.gc.plan[number] == nil
	}
	if !scanned {
		return false, nil
	}
	e.gc.scans++
	plan := map[uint64][][]byte{}
	var later []uint64 // emptiest first
	for _, u := range victims {
		if !u.Writing {
			plan[u.Number] = [][]byte{}
		}
		if !u.Writing && !sources[u.Number] {
			later = append(later, u.Number)
		}
	}
	size := 0
	err = e.iterateAll(e.state, func(raw, b []byte) error {
		if number := valuePointer(raw, b).Segment; plan[number] != nil {
			plan[number] = append(plan[number], bytes.Clone(raw))
			size += len(raw)
		}
		for size > planBytes && len(later) > 0 {
			fullest := later[len(later)-1]
			later = later[:len(later)-1]
			for _, key := range plan[fullest] {
				size -= len(key)
			}
			delete(plan, fullest)
		}
		return ctx.Err()
	})
	if err == nil {
		e.gc.plan = plan
	}
	return true, err
}

// copyValues appends to w the values that the plan lists for a segment and that are still in it.
// Its reads need no vlog.Hold, because only Collect deletes segments.
func (e *Engine) copyValues(ctx context.Context, w *vlog.Writer, segment uint64) (moves []relocation, err error) {
	var buf []byte
	for _, raw := range e.gc.plan[segment] {
		s, _, err := e.Group(binary.BigEndian.Uint64(raw)).getValue(raw, false)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return moves, err
		}
		if s.ptr.Segment != segment {
			continue
		}
		if buf, err = e.values.Read(buf[:0], s.ptr); errors.Is(err, vlog.ErrCorrupt) {
			e.cfg.Logger.Error("engine: cannot relocate a damaged value", "err", e.payloadError(describeKey(raw), err))
			continue
		} else if err != nil {
			return moves, e.payloadError(describeKey(raw), err)
		}
		to, err := w.Append(buf)
		if err != nil {
			return moves, pathError(e.valuesPath(), err)
		}
		moves = append(moves, relocation{raw, s.ptr, to})
	}
	return moves, nil
}

// relocate moves the planned values out of the given segments. It uses its own writer, so that it
// does not delay log appends and a full disk does not fail the engine.
func (e *Engine) relocate(ctx context.Context, sources map[uint64]bool) (err error) {
	var moves []relocation
	w := e.values.NewWriter()
	for _, segment := range slices.Sorted(maps.Keys(sources)) {
		var copied []relocation
		copied, err = e.copyValues(ctx, w, segment)
		moves = append(moves, copied...)
		delete(e.gc.plan, segment)
		if err != nil {
			break
		}
	}
	err = cmp.Or(err, pathError(e.valuesPath(), w.CloseSegment()))
	var unused vlog.Refs
	for _, m := range moves {
		swapped := false
		if err == nil {
			swapped, err = e.swapPointer(m)
		}
		if swapped {
			unused.Add(m.from)
			e.gc.relocated.Add(uint64(m.from.Length))
		} else {
			unused.Add(m.to)
		}
	}
	e.values.Release(unused)
	return err
}

// swapPointer points a key at the new copy of its value, unless the key has been overwritten or
// deleted meanwhile.
func (e *Engine) swapPointer(m relocation) (swapped bool, err error) {
	g := e.Group(binary.BigEndian.Uint64(m.key))
	g.state.writeMu.Lock()
	defer g.state.writeMu.Unlock()
	s, _, err := g.getValue(m.key, false)
	if err != nil || s.ptr != m.from {
		return false, err
	}
	b := asDB(e.state).NewBatch()
	defer func() { _ = b.Close() }() // only frees memory, so the error does not matter
	if err = b.Set(m.key, valueRecord(m.key, s.Value, m.to), nil); err == nil {
		err = commit(e, b, pebble.NoSync)
	}
	return err == nil, err
}

// shrinkStores reclaims the space of deleted values that were stored in Pebble rather than in the
// value log. Pebble compacts only as new writes arrive, so a node that rejects writes for lack of
// space would never get that space back.
func (e *Engine) shrinkStores(ctx context.Context, o CollectOptions) error {
	if e.gc.logsTruncated.Swap(false) {
		// retained is an upper bound on the log store's live bytes. Entries larger than
		// MinPayloadBytes are in the value log and do not count.
		var retained uint64
		for _, g := range e.logGroups() {
			g.mu.RLock()
			retained += (g.mu.Last - g.mu.Truncated) * uint64(e.cfg.MinPayloadBytes)
			g.mu.RUnlock()
		}
		if err := e.rewrite(ctx, e.log, logDir, int64(retained)); err != nil {
			return err
		}
	}
	if !e.gc.deleted.Swap(false) {
		return nil
	}
	cuts := map[uint64]uint64{}
	var inline int64
	for _, g := range e.logGroups() {
		m, err := e.Group(g.id).Meta()
		if err != nil {
			return err
		}
		cuts[g.id] = m.Applied
		inline += int64(m.Bytes + m.Keys*(kvPrefixLen+minHeaderLen))
	}
	uses, err := e.segmentUses()
	if err != nil {
		return err
	}
	for _, u := range uses {
		inline -= u.live
	}
	if err := e.truncateLogs(cuts, o); err != nil {
		return err
	}
	return e.rewrite(ctx, e.state, stateDir, inline)
}

// rewrite flushes a Pebble database and compacts all of it, if that would halve its size and a
// second copy of its live bytes fits on the disk.
func (e *Engine) rewrite(ctx context.Context, db opaque, name string, live int64) error {
	if err := e.flushStore(db, name); err != nil {
		return err
	}
	if 2*live >= min(asDB(db).Metrics().Total().TablesSize, e.freeBytes()) {
		return nil
	}
	return storeError(name, asDB(db).Compact(ctx, []byte{0}, appendGroup(nil, math.MaxUint64, groupEnd), false))
}

// freeBytes returns the available disk space, which is unlimited if it cannot be measured.
func (e *Engine) freeBytes() int64 {
	u, err := e.fs.GetDiskUsage(e.cfg.Dir)
	if err != nil {
		return math.MaxInt64
	}
	return int64(u.AvailBytes)
}
