package raft

import (
	"fmt"
	"sync"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// applyQueue holds a group's pending state machine tasks. One goroutine at a time runs them, in
// order.
type applyQueue struct {
	mu struct {
		sync.Mutex
		tasks []*applyTask
		busy  bool // the group is waiting for or being processed by an apply goroutine
	}
}

// applyTask is a run of committed entries, or a snapshot to install.
type applyTask struct {
	entries   []*raftpb.Entry
	responses []*raftpb.Message // passed to etcd/raft after the entries are applied
	install   *logWork
	end       chan struct{} // set on a removed group's final task; closed when it runs
}

// appliedBatch reports a finished applyTask back to the group.
type appliedBatch struct {
	entries     []*raftpb.Entry
	values      []any // the result of each entry, or nil
	responses   []*raftpb.Message
	index, term uint64
}

// add enqueues t and reports whether the caller must schedule the group on an applier.
func (q *applyQueue) add(t *applyTask) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.mu.tasks = append(q.mu.tasks, t)
	if q.mu.busy {
		return false
	}
	q.mu.busy = true
	return true
}

// next dequeues a task. If there is none, it marks the queue idle and returns nil.
func (q *applyQueue) next() *applyTask {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.mu.tasks) == 0 {
		q.mu.busy = false
		return nil
	}
	t := q.mu.tasks[0]
	q.mu.tasks[0] = nil
	q.mu.tasks = q.mu.tasks[1:]
	return t
}

// empty reports whether the queue is empty and, if so, marks it idle.
func (q *applyQueue) empty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.mu.tasks) == 0 {
		q.mu.busy = false
		return true
	}
	return false
}

func (h *Host) applyLoop() {
	for h.applyStep(true) {
	}
}

// applyStep runs one state machine task of one group. If no task is pending, it blocks if the wait
// flag is set and returns false otherwise. It also returns false if the host is closed.
func (h *Host) applyStep(wait bool) bool {
	g := h.applies.pop(wait, h.done)
	if g == nil {
		return false
	}
	t := g.apply.next()
	if t == nil {
		return true
	}
	if t.end != nil {
		close(t.end)
		g.applyMore()
		return true
	}
	if t.install != nil && wait {
		// Installing a snapshot can take seconds, so it must not occupy an apply goroutine shared
		// with other groups.
		h.wg.Go(func() {
			g.installSnapshot(t.install)
			g.applyMore()
		})
		return true
	}
	if t.install != nil {
		g.installSnapshot(t.install)
	} else {
		g.applyEntries(t)
		h.backlog.remove(t.entries)
	}
	g.applyMore()
	return true
}

// applyMore reschedules the group at the back of the apply queue if it has more tasks.
func (g *Group) applyMore() {
	if !g.apply.empty() {
		g.h.applies.push(g)
	}
}

// applyEntries applies committed entries to the state machine, unless the replica is damaged.
func (g *Group) applyEntries(t *applyTask) {
	if g.h.failed() {
		return
	}
	apply := g.applyBatch
	if g.damaged.Load() {
		apply = g.skipEntries
	}
	err := apply(t)
	if err != nil && g.h.isDamage(err) {
		g.markDamaged(err)
		err = g.skipEntries(t)
	}
	if err != nil {
		g.h.fail(g, err)
		return
	}
	g.kick()
}

// applyBatch applies consecutive normal entries of one term together, and each configuration change
// separately.
func (g *Group) applyBatch(t *applyTask) (err error) {
	b := &appliedBatch{entries: t.entries, values: make([]any, len(t.entries)), responses: t.responses}
	from := 0
	for i, e := range t.entries {
		if !isConfChange(e) && e.GetTerm() == t.entries[from].GetTerm() {
			continue
		}
		if err := g.applyRun(b, from, i); err != nil {
			return err
		}
		from = i
		if isConfChange(e) {
			if b.values[i], err = g.applyConf(e); err != nil {
				return err
			}
			from++
		}
	}
	if err := g.applyRun(b, from, len(t.entries)); err != nil {
		return err
	}
	last := t.entries[len(t.entries)-1]
	b.index = last.GetIndex()
	b.term = last.GetTerm()
	g.inbox.addApplied(b)
	return nil
}

// applyRun applies the normal entries [from, to) of b.
func (g *Group) applyRun(b *appliedBatch, from, to int) error {
	if from == to {
		return nil
	}
	run := make([]Entry, 0, to-from)
	at := make([]int, 0, to-from) // at[i] is the position of run[i] in b
	for i := from; i < to; i++ {
		e := b.entries[i]
		if len(e.GetData()) == 0 {
			continue // a new leader's no-op or a rejected configuration change
		}
		if len(e.GetData()) < headerBytes {
			return fmt.Errorf("raft: group %d: entry %d has %d bytes, too few for its %d-byte header",
				g.id, e.GetIndex(), len(e.GetData()), headerBytes)
		}
		run = append(run, Entry{Index: e.GetIndex(), Term: e.GetTerm(), Data: e.GetData()[headerBytes:]})
		at = append(at, i)
	}
	last := b.entries[to-1]
	results, err := g.sm.Apply(run, last.GetIndex(), last.GetTerm())
	if err != nil {
		return fmt.Errorf("raft: group %d: apply entries up to %d: %w", g.id, last.GetIndex(), err)
	}
	if len(results) != len(run) {
		return fmt.Errorf("raft: group %d: apply entries up to %d: state machine returned %d "+
			"results for %d entries", g.id, last.GetIndex(), len(results), len(run))
	}
	for i, v := range results {
		b.values[at[i]] = v
	}
	g.storage.setApplied(last.GetIndex(), last.GetTerm())
	return nil
}

// applyConf applies a configuration change. If the change is invalid, the validation error becomes
// the entry's result.
func (g *Group) applyConf(e *raftpb.Entry) (result any, err error) {
	old := g.storage.appliedState()
	if e.GetIndex() <= old.Index {
		return nil, nil // already covered by an installed snapshot
	}
	conf, result, err := g.switchConf(old.Conf, e)
	if err != nil {
		return nil, err
	}
	if err := g.sm.ApplyConfig(e.GetIndex(), e.GetTerm(), conf); err != nil {
		return nil, fmt.Errorf("raft: group %d: apply the configuration of entry %d: %w", g.id, e.GetIndex(), err)
	}
	g.storage.setAppliedState(AppliedState{Index: e.GetIndex(), Term: e.GetTerm(), ConfigID: e.GetIndex(), Conf: conf})
	return result, nil
}

// switchConf puts the configuration change e into effect without storing it. It publishes the new
// configuration ID to clients before the change takes effect in etcd/raft. Every replica skips a
// change that is invalid for the old configuration.
func (g *Group) switchConf(old *raftpb.ConfState, e *raftpb.Entry) (conf *raftpb.ConfState, result any, err error) {
	cc, err := decodeConfChange(e)
	if err != nil {
		return nil, nil, fmt.Errorf("raft: group %d: entry %d: decode configuration change: %w", g.id, e.GetIndex(), err)
	}
	g.sm.BeginConfig(e.GetIndex())
	conf, refused := afterConfChange(old, cc)
	if refused != nil {
		conf = old
		result = fmt.Errorf("raft: group %d: %w: %w", g.id, ErrConfChangeRefused, refused)
	} else if err := g.changeConf(e.GetIndex(), cc, conf); err != nil {
		return nil, nil, err
	}
	g.config.Store(&config{e.GetIndex(), conf, g.h.cfg.Clock.Now()})
	return conf, result, nil
}

// changeConf applies the configuration change at the given log index to etcd/raft and checks that
// the result equals conf. It does nothing if etcd/raft has already accepted a newer snapshot.
// Applying an old change on top of the snapshot's configuration would give this replica different
// quorums from its peers.
func (g *Group) changeConf(index uint64, cc *raftpb.ConfChangeV2, conf *raftpb.ConfState) error {
	p := g.h.newPass()
	defer p.flush()
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.stopped != nil {
		return ErrClosed
	}
	if index <= g.mu.core.restored {
		return nil
	}
	return g.guard(func() error {
		if err := g.core.ApplyConfChange(cc).Equivalent(conf); err != nil {
			return fmt.Errorf("raft: group %d: etcd/raft and the state machine disagree on "+
				"the configuration after entry %d: %w", g.id, index, err)
		}
		g.noteJoinedLocked(index, &config{conf: conf})
		if len(conf.GetVoters()) == 1 && len(conf.GetVotersOutgoing()) == 0 {
			g.retryReadsLocked()
		}
		// If the change removed this leader, publish that it stepped down.
		return g.drainLocked(p)
	})
}

// finishApplyLocked completes the proposals and reads that waited for b. The entries of b must
// already be visible to readers.
func (g *Group) finishApplyLocked(b *appliedBatch) {
	c := &g.mu.core
	g.applied.Store(max(g.applied.Load(), b.index))
	// A leader starts serving reads once it has applied an entry from its own term. Terms never
	// decrease along the log, so checking the batch's last entry is enough.
	if c.leadTerm != 0 && b.term == c.leadTerm && c.serving != c.leadTerm {
		c.serving = c.leadTerm
		g.sm.SetServing(c.leadTerm)
	}
	for i, e := range b.entries {
		if e.GetType() == raftpb.EntryNormal {
			g.resolveLocked(e.GetData(), e, b.values[i])
		} else if cc, err := decodeConfChange(e); err == nil {
			g.resolveLocked(cc.GetContext(), e, b.values[i])
		}
	}
	for _, m := range b.responses {
		_ = g.core.Step(m)
	}
	g.mu.reads.release(g.applied.Load())
}

// queueInstall schedules a snapshot installation. The log writer blocks the group's later writes
// until installSnapshot requeues w.
func (g *Group) queueInstall(w *logWork) {
	if g.apply.add(&applyTask{install: w}) {
		g.h.applies.push(g)
	}
}

// installSnapshot makes the snapshot's state durable and then asks the log writer to reset the log.
// If the node crashes in between, the reconcile function finishes the reset at startup. etcd/raft
// has already adopted the snapshot's configuration. That is safe, because the replica can neither
// lead nor apply until the log writer responds.
func (g *Group) installSnapshot(w *logWork) {
	if g.h.failed() {
		return
	}
	meta := w.snap.GetMetadata()
	g.h.log.Info("raft: installing snapshot", "group", uint64(g.id), "index", meta.GetIndex(), "term", meta.GetTerm())
	st, err := g.sm.InstallSnapshot(meta, w.snap.GetData())
	if err == nil && (st.Index != meta.GetIndex() || st.Term != meta.GetTerm()) {
		err = fmt.Errorf("installed state is at index %d term %d, want index %d term %d",
			st.Index, st.Term, meta.GetIndex(), meta.GetTerm())
	}
	if err != nil {
		g.h.fail(g, fmt.Errorf("raft: group %d: install the snapshot at index %d: %w", g.id, meta.GetIndex(), err))
		// The error is not fatal for a group that is being removed. Return the aborted write to the
		// log writer, because RemoveGroup waits for all pending writes.
		if g.removed.Load() {
			w.aborted = true
			g.h.writer.queue(w)
			g.h.writer.wakeUp(false)
		}
		return
	}
	if st.Conf == nil {
		st.Conf = proto.Clone(meta.GetConfState()).(*raftpb.ConfState)
	}
	g.storage.installed(st)
	g.applied.Store(st.Index)
	g.config.Store(&config{st.ConfigID, st.Conf, g.h.cfg.Clock.Now()})
	g.h.count.snapsInstalled.Add(1)
	w.snap.Data = nil // free the data now; queued responses keep w.snap itself alive
	w.installed = true
	g.h.writer.queue(w)
	g.h.writer.wakeUp(false)
}

// ProposalEntry is the inverse of ProposalData, for a log that is written offline. No proposal
// waits for the entry.
func ProposalEntry(index, term uint64, data []byte) *raftpb.Entry {
	return &raftpb.Entry{Index: &index, Term: &term, Data: append(make([]byte, headerBytes), data...)}
}

// ProposalData returns the data that was proposed as e, or nil if e is a no-op or a configuration
// change. The result aliases e.
func ProposalData(e *raftpb.Entry) []byte {
	if e.GetType() != raftpb.EntryNormal || len(e.GetData()) < headerBytes {
		return nil
	}
	return e.GetData()[headerBytes:]
}
