package raft

import (
	"cmp"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/clock"
)

// logWriter implements group commit. One goroutine writes the queued work of all groups as a batch,
// syncs at most once and delivers the responses. Work that arrives meanwhile forms the next batch,
// so batches grow with load and a single write is never delayed.
type logWriter struct {
	h    *Host
	wake chan struct{}
	mu   struct {
		sync.Mutex
		works []*logWork
	}
	yield atomic.Bool // makes the writer yield the CPU before its next batch; see wakeUp
	// lazyDue forces the next batch to include the postponed hard states in logWriter.lazy.
	lazyDue  atomic.Bool
	haveLazy atomic.Bool
	// busySince is the start time of the current write on the steady clock, or 0 when idle.
	busySince atomic.Int64
	steady    clock.Steady

	// The remaining fields are owned by the writer goroutine.

	spare []*logWork // the previous queue slice, kept for reuse
	// lazy holds hard states in which only the commit index changed. They are written on the next
	// tick. Losing one is safe because the leader resends the commit index.
	lazy map[*Group]*raftpb.HardState
}

// logWork is one operation on a group's log.
type logWork struct {
	g            *Group
	entries      []*raftpb.Entry
	hard         *raftpb.HardState // nil if unchanged
	snap         *raftpb.Snapshot  // installed before the entries and hard state are written
	installed    bool              // snap has been installed
	aborted      bool              // installing snap failed during the group's removal
	truncate     uint64            // if nonzero, this item is a log truncation up to this index
	truncateTerm uint64
	responses    []*raftpb.Message // delivered once this and all earlier work is durable
	end          chan struct{}     // set only by RemoveGroup; closed once this item is processed
}

// writeBackState is the log writer's private state for one group.
type writeBackState struct {
	hard       *raftpb.HardState
	truncated  uint64 // last truncated index
	installing bool
	ended      bool       // the group was removed; ignore all work
	aborted    bool       // removal interrupted a snapshot; accept only RemoveGroup's final item
	blocked    []*logWork // writes that wait for the snapshot to be installed
}

func (w *logWriter) init(h *Host) {
	w.h = h
	w.steady = clock.NewSteady(h.cfg.Clock)
	w.wake = make(chan struct{}, 1)
	w.lazy = make(map[*Group]*raftpb.HardState)
}

func (w *logWriter) queue(work *logWork) {
	w.h.backlog.add(work.entries)
	w.mu.Lock()
	w.mu.works = append(w.mu.works, work)
	w.mu.Unlock()
}

// wakeUp wakes the writer. If sent is true, messages were just passed to the transport, and the
// writer yields the CPU before its next batch. The messages then leave before the local sync
// starts, so followers write in parallel with this node.
func (w *logWriter) wakeUp(sent bool) {
	if sent {
		w.yield.Store(true)
	}
	signal(w.wake)
}

// nearlyIdle reports whether at most one write is queued. Only then may the writer yield the CPU
// before a batch (see wakeUp); under load, it would wait too long to run again.
func (w *logWriter) nearlyIdle() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.mu.works) <= 1
}

// onTick flushes the non-urgent writes, which were queued without waking the log writer.
func (w *logWriter) onTick() {
	w.mu.Lock()
	queued := len(w.mu.works) > 0
	w.mu.Unlock()
	if queued || w.haveLazy.Load() {
		w.lazyDue.Store(true)
		w.wakeUp(false)
	}
}

// stalled reports whether the current write has taken longer than an election timeout.
func (w *logWriter) stalled() bool {
	since := w.busySince.Load()
	cfg := &w.h.cfg
	return since != 0 && w.steady.Nanos()-since > int64(cfg.ElectionTicks)*int64(cfg.TickInterval)
}

func (w *logWriter) run() {
	for {
		select {
		case <-w.wake:
			if w.yield.Swap(false) && w.nearlyIdle() {
				runtime.Gosched()
			}
			w.step()
		case <-w.h.done:
			w.lazyDue.Store(true)
			w.step()
			return
		}
	}
}

// step writes one batch. It returns false if there was nothing to do.
func (w *logWriter) step() bool {
	w.mu.Lock()
	works := w.mu.works
	w.mu.works = w.spare[:0]
	w.mu.Unlock()
	w.spare = nil
	lazyDue := w.lazyDue.Swap(false)
	if w.h.failed() || (len(works) == 0 && (!lazyDue || len(w.lazy) == 0)) {
		return false
	}
	// Start timing the write before filling the batch, because Append may already block on the
	// disk.
	b := pendingBatch{log: w.h.cfg.Log}
	w.busySince.Store(w.steady.At(w.h.cfg.Clock.Now()))
	if g, err := w.fill(&b, works, lazyDue); err != nil {
		if b.batch != nil {
			b.batch.Discard()
		}
		w.h.fail(g, err)
		return false
	}
	if g, err := w.commit(&b); err != nil {
		w.h.fail(g, err)
		return false
	}
	for _, work := range works {
		w.h.backlog.remove(work.entries)
	}
	clear(works)
	w.spare = works[:0]
	w.deliver(b.done)
	return true
}

// fill adds the given log operations to b. On error, it also returns the affected group.
func (w *logWriter) fill(b *pendingBatch, works []*logWork, lazyDue bool) (*Group, error) {
	for _, work := range works {
		if err := w.add(b, work); err != nil {
			return work.g, err
		}
	}
	if len(w.lazy) > 0 && lazyDue {
		for _, g := range slices.SortedFunc(maps.Keys(w.lazy), byID) {
			if err := b.open().SetHardState(g.id, w.lazy[g]); err != nil {
				return g, groupError(g, "write hard state", err)
			}
		}
		clear(w.lazy)
	}
	w.haveLazy.Store(len(w.lazy) > 0)
	return nil, nil
}

// pendingBatch accumulates the writes of one call to logWriter.step.
type pendingBatch struct {
	log     LogStore
	batch   LogBatch // nil until the first write
	sync    bool
	entries int
	done    []*logWork // work to complete after the commit, in order
}

func (b *pendingBatch) open() LogBatch {
	if b.batch == nil {
		b.batch = b.log.NewBatch()
	}
	return b.batch
}

func (w *logWriter) add(b *pendingBatch, work *logWork) error {
	s := &work.g.written
	switch {
	case s.ended:
		return nil
	case work.aborted:
		s.installing = false
		blocked := s.blocked
		s.blocked = nil
		for _, later := range blocked {
			if later.end != nil {
				return w.add(b, later)
			}
		}
		s.aborted = true // RemoveGroup has not queued its final work item yet
		return nil
	case s.aborted && work.end == nil:
		return nil
	case work.installed:
		s.installing = false
		if err := w.write(b, work); err != nil {
			return err
		}
		blocked := s.blocked
		s.blocked = nil
		for _, later := range blocked {
			if err := w.add(b, later); err != nil {
				return err
			}
		}
		return nil
	case s.installing:
		s.blocked = append(s.blocked, work)
		return nil
	case work.snap != nil:
		// Installing a snapshot can take seconds, so it runs through the apply queue and blocks
		// only this group. The work is requeued afterwards.
		s.installing = true
		work.g.queueInstall(work)
		return nil
	case work.end != nil:
		s.ended = true
		delete(w.lazy, work.g)
		b.done = append(b.done, work)
		return nil
	}
	return w.write(b, work)
}

func (w *logWriter) write(b *pendingBatch, work *logWork) error {
	g, s := work.g, &work.g.written
	if work.truncate > 0 {
		return w.writeTruncate(b, work)
	}
	b.done = append(b.done, work)
	if work.installed {
		b.sync = true
		meta := work.snap.GetMetadata()
		s.truncated = meta.GetIndex()
		if err := b.open().Reset(g.id, meta.GetIndex(), meta.GetTerm()); err != nil {
			return groupError(g, "reset log", err)
		}
	}
	if len(work.entries) > 0 {
		b.sync = true
		b.entries += len(work.entries)
		if err := b.open().Append(g.id, work.entries); err != nil {
			return groupError(g, "append", err)
		}
	}
	voted := false
	if work.hard != nil {
		voted = !sameVote(work.hard, s.hard)
		s.hard, w.lazy[g] = work.hard, work.hard
	}
	// A new commit index can usually be written later, but not if the entries include a
	// configuration change: after a crash, the log must show that the previous change committed.
	if (!voted && !work.installed && !slices.ContainsFunc(work.entries, isConfChange)) || w.lazy[g] == nil {
		return nil
	}
	b.sync = true
	delete(w.lazy, g)
	return groupError(g, "write hard state", b.open().SetHardState(g.id, s.hard))
}

func isConfChange(e *raftpb.Entry) bool { return e.GetType() != raftpb.EntryNormal }

func (w *logWriter) writeTruncate(b *pendingBatch, work *logWork) error {
	g := work.g
	if work.truncate <= g.written.truncated {
		return nil // already covered by a snapshot or an earlier truncation
	}
	g.written.truncated = work.truncate
	g.storage.truncate(work.truncate, work.truncateTerm)
	b.done = append(b.done, work)
	return groupError(g, "truncate log", b.open().Truncate(g.id, work.truncate, work.truncateTerm))
}

func groupError(g *Group, what string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("raft: group %d: %s: %w", g.id, what, err)
}

func byID(a, b *Group) int { return cmp.Compare(a.id, b.id) }

// commit writes b. On error, it also returns a group to attribute the error to.
func (w *logWriter) commit(b *pendingBatch) (*Group, error) {
	defer w.busySince.Store(0)
	if b.batch == nil {
		return nil, nil
	}
	if err := b.batch.Commit(b.sync); err != nil {
		g := w.h.groupList()[0]
		if len(b.done) > 0 {
			g = b.done[0].g
		}
		return g, fmt.Errorf("raft: write the log: %w", err)
	}
	c := &w.h.count
	c.logBatches.Add(1)
	c.logEntries.Add(uint64(b.entries))
	if b.sync {
		c.logSyncs.Add(1)
	}
	return nil, nil
}

// deliver updates each group's log bounds after a write and then delivers the Raft messages that
// waited for it. Messages to other nodes go first because they take longer to arrive.
func (w *logWriter) deliver(done []*logWork) {
	p := w.h.newPass()
	for _, work := range done {
		g := work.g
		if work.end != nil {
			close(work.end)
			continue
		}
		if work.installed {
			g.storage.reset(work.snap.GetMetadata().GetIndex(), work.snap.GetMetadata().GetTerm())
			g.logSize.reset()
		}
		if n := len(work.entries); n > 0 {
			g.storage.appended(work.entries[n-1])
			g.logSize.add(work.entries)
		}
		for _, m := range work.responses {
			if m.GetTo() == uint64(w.h.cfg.NodeID) {
				g.inbox.addLocal(m)
			} else {
				p.out.add(NodeID(m.GetTo()), GroupMessage{Group: g.id, Message: m})
			}
		}
	}
	p.flush()
	var last *Group
	for _, work := range done {
		if len(work.responses) > 0 && work.g != last {
			p.add(work.g)
			last = work.g
		}
	}
	p.run()
}
