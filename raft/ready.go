package raft

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// process passes the inbox's contents to etcd/raft and handles the resulting Ready structs. The
// caller must have the exclusive right to process the group; see the turn type.
func (g *Group) process(p *pass) {
	g.mu.Lock()
	in := g.inbox.take()
	g.h.backlog.removeMessages(in.messages)
	if g.mu.stopped != nil {
		g.refuse(in)
		g.mu.Unlock()
		return
	}
	err := g.guard(func() error {
		g.noteActivityLocked(p, &in)
		if err := g.stepAllLocked(p, in); err != nil {
			return err
		}
		return g.drainLocked(p)
	})
	g.mu.Unlock()
	if err != nil {
		p.events = append(p.events, func() { g.h.fail(g, err) })
	}
}

// guard runs f and converts a panic to an error. etcd/raft panics on storage errors and invariant
// violations.
func (g *Group) guard(f func() error) (err error) {
	defer func() {
		switch r := recover().(type) {
		case nil:
		case corePanic:
			err = fmt.Errorf("raft: group %d: panic: %w", g.id, r)
		case logReadError:
			err = fmt.Errorf("raft: group %d: read log: %w", g.id, r.error)
		case error:
			err = fmt.Errorf("raft: group %d: panic: %w\n%s", g.id, r, debug.Stack())
		default:
			err = fmt.Errorf("raft: group %d: panic: %v\n%s", g.id, r, debug.Stack())
		}
	}()
	return f()
}

func (g *Group) stepAllLocked(p *pass, in work) error {
	for _, m := range in.local {
		_ = g.core.Step(m)
	}
	for _, a := range in.applied {
		g.finishApplyLocked(a)
	}
	for _, m := range in.messages {
		if err := g.stepMessageLocked(p, m); err != nil {
			return err
		}
	}
	for range in.ticks {
		g.tickLocked()
	}
	for _, n := range in.unreachable {
		g.core.ReportUnreachable(uint64(n))
	}
	for _, op := range in.ops {
		op(g)
	}
	for _, t := range in.transfers {
		// Refresh the leadership state before starting the transfer.
		if err := g.drainLocked(p); err != nil {
			return err
		}
		g.queueTransferLocked(t)
	}
	if len(in.reads) > 0 || len(in.proposals) > 0 {
		// Detect a loss of leadership before accepting new requests.
		if err := g.drainLocked(p); err != nil {
			return err
		}
		g.beginReadsLocked(in.reads)
		g.proposeLocked(in.proposals)
	}
	g.startTransfersLocked()
	return nil
}

// stepMessageLocked validates a peer's message and passes it to etcd/raft.
func (g *Group) stepMessageLocked(p *pass, gm GroupMessage) error {
	m := gm.Message
	err := g.checkMessageLocked(m)
	if errors.Is(err, errNeedsReady) {
		// The message may refer to entries in a Ready that has not been handled yet.
		if err := g.drainLocked(p); err != nil {
			return err
		}
		err = g.checkMessageLocked(m)
	}
	switch {
	case errors.Is(err, ErrLogLost):
		return err
	case errors.Is(err, ErrDiverged):
		cause := err // keeps err from escaping to the heap for every message
		p.events = append(p.events, func() { g.diverged(cause) })
		return nil
	case err != nil:
		g.h.count.droppedInvalid.Add(1)
		g.h.log.Warn("raft: message dropped", "group", uint64(g.id), "err", err)
		g.dropSnapshot(m)
		return nil
	case g.abstainsLocked(m):
		return nil
	}
	g.resolveDoubtLocked(m)
	if c := &g.mu.core; c.leadTerm != 0 && m.GetTerm() == c.leadTerm {
		g.mu.lastSeen[NodeID(m.GetFrom())] = c.ticks
	}
	if m.GetType() == raftpb.MsgHeartbeatResp {
		g.mu.core.heartbeatFrom = m.GetFrom()
	}
	// Step fails only for messages from removed members, which can be ignored.
	_ = g.core.Step(m)
	g.mu.core.heartbeatFrom = 0
	g.mu.quiesce.received = quiesceMark{}
	switch {
	case m.GetType() == raftpb.MsgHeartbeat && gm.Quiesce != 0:
		g.mu.quiesce.received = quiesceMark{m.GetFrom(), gm.Quiesce}
	case m.GetType() == raftpb.MsgHeartbeatResp && m.GetTerm() == g.mu.core.leadTerm:
		g.agreedLocked(NodeID(m.GetFrom()), gm.Quiesce)
	}
	if m.GetType() == raftpb.MsgSnap {
		return g.settleSnapshotLocked(p, m)
	}
	return nil
}

// settleSnapshotLocked releases the snapshot in m if etcd/raft ignored it. The library does not
// report that directly, so this function handles the pending Readys and checks whether one
// contained the snapshot.
func (g *Group) settleSnapshotLocked(p *pass, m *raftpb.Message) error {
	g.mu.core.acceptedSnap = false
	if err := g.drainLocked(p); err != nil {
		return err
	}
	if !g.mu.core.acceptedSnap {
		g.dropSnapshot(m)
	}
	return nil
}

func (g *Group) dropSnapshot(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgSnap {
		g.sm.DropSnapshot(m.GetSnapshot().GetData())
	}
}

func (g *Group) tickLocked() {
	if g.quiesced.Load() != 0 {
		return // the tick was queued before the group quiesced
	}
	g.core.Tick()
	chaos.RunLater(g)
	c := &g.mu.core
	c.ticks++
	g.priorCommit.Store(c.tickCommit)
	c.tickCommit = g.commit.Load()
	g.checkTransfersLocked()
	if c.leadTerm != 0 {
		g.publishProgressLocked()
		g.offerLocked()
		g.leaveJointLocked()
	}
	if c.ticks%truncateEveryTicks == 0 && (c.leadTerm == 0 || c.ticks-c.leadSince > uint64(g.h.cfg.ElectionTicks)) {
		// A new leader skips log truncation for one election timeout, while it learns which entries
		// its followers need.
		g.considerTruncation()
	}
}

// proposeLocked appends all proposals in one message, so that each follower gets
// one append for them.
func (g *Group) proposeLocked(all []*Proposal) {
	batch := all[:0]
	to := g.pendingTransfereeLocked()
	for _, w := range all {
		if w.completed { // the caller has already abandoned this proposal
			continue
		}
		if g.mu.core.leadTerm == 0 || g.damaged.Load() {
			w.complete(outcome{err: ErrNotLeader})
			continue
		}
		if to != 0 {
			w.complete(outcome{err: fmt.Errorf("%w: leadership transfer to node %d is pending", ErrNotLeader, to)})
			continue
		}
		if w.conf != nil {
			g.proposeConfLocked(w)
			continue
		}
		batch = append(batch, w)
	}
	if len(batch) == 0 {
		return
	}
	if g.stepProposalsLocked(batch) == nil || len(batch) == 1 {
		return
	}
	// The batch exceeds the uncommitted size limit. Propose individually to admit as many as fit.
	for _, w := range batch {
		_ = g.stepProposalsLocked([]*Proposal{w})
	}
}

// stepProposalsLocked passes the proposals to etcd/raft in one message. If etcd/raft drops a
// message with one proposal, that proposal fails. If it drops a message with several, the caller
// must retry them individually.
func (g *Group) stepProposalsLocked(ws []*Proposal) error {
	m := &raftpb.Message{Type: raftpb.MsgProp.Enum(), From: new(uint64(g.h.cfg.NodeID))}
	m.Entries = make([]*raftpb.Entry, len(ws))
	for i, w := range ws {
		m.Entries[i] = w.entry
	}
	err := g.core.Step(m)
	switch {
	case err == nil:
		for i, w := range ws {
			if w.conf != nil && m.Entries[i].GetType() != raftpb.EntryConfChangeV2 {
				// etcd/raft rejected the change by replacing it with an empty entry.
				w.complete(outcome{err: fmt.Errorf("raft: group %d: %w", g.id, ErrConfChangeRefused)})
				continue
			}
			w.term = g.mu.core.leadTerm
			w.trace.Enter("replicate")
			w.dropData()
			g.mu.waiters[w.id] = w
		}
	case len(ws) == 1:
		ws[0].complete(outcome{err: g.dropReasonLocked(err)})
	}
	return err
}

// dropReasonLocked maps etcd/raft's generic ErrProposalDropped to a specific error.
func (g *Group) dropReasonLocked(err error) error {
	if !errors.Is(err, etcdraft.ErrProposalDropped) {
		return fmt.Errorf("raft: group %d: propose: %w", g.id, err)
	}
	switch s := g.core.BasicStatus(); {
	case s.RaftState != etcdraft.StateLeader:
		return ErrNotLeader
	case s.LeadTransferee != 0:
		return fmt.Errorf("%w: leadership transfer to node %d is in progress", ErrNotLeader, s.LeadTransferee)
	}
	return ErrOverloaded
}

// drainLocked handles all pending Readys.
func (g *Group) drainLocked(p *pass) error {
	c := &g.mu.core
	p.loaded, c.loaded = p.loaded+c.loaded, 0
	for g.core.HasReady() {
		c.inReady = true
		rd := g.core.Ready()
		c.inReady = false
		g.publishLocked(p, &rd)
		for _, rs := range rd.ReadStates {
			g.confirmReadLocked(rs.RequestCtx, rs.Index)
		}
		g.mu.reads.release(g.applied.Load())
		if err := g.dispatchLocked(p, &rd); err != nil {
			return err
		}
	}
	return nil
}

// publishLocked publishes the term and leadership in rd. It must run before rd is dispatched:
// one-sided reads rely on a new term being visible before any of its effects.
func (g *Group) publishLocked(p *pass, rd *etcdraft.Ready) {
	c := &g.mu.core
	termChanged := false
	if rd.HardState != nil {
		g.commit.Store(rd.HardState.GetCommit())
		if t := rd.HardState.GetTerm(); t > c.term {
			c.term, termChanged = t, true
			c.readSeq = 0
			g.publishTermLocked(t)
			g.h.count.terms.Add(1)
		}
	}
	leads := c.leadTerm != 0
	if rd.SoftState != nil {
		c.lead = rd.SoftState.Lead
		leads = rd.SoftState.RaftState == etcdraft.StateLeader
	}
	leadTerm := uint64(0)
	if leads {
		leadTerm = c.term
	}
	if leadTerm != c.leadTerm {
		g.changeLeadTermLocked(leadTerm)
	}
	if rd.SoftState != nil || termChanged {
		g.publishRoleLocked(p)
		g.checkTransfersLocked()
	}
}

// publishTermLocked makes a new term visible to one-sided reads before it returns, and thus before
// any message of that term is sent.
func (g *Group) publishTermLocked(term uint64) {
	if chaos.Enabled && chaos.Broken(chaos.TermAfterMessage) {
		chaos.Later(g, func() { g.sm.SetTerm(term) })
		return
	}
	g.sm.SetTerm(term)
}

func (g *Group) changeLeadTermLocked(leadTerm uint64) {
	c := &g.mu.core
	if c.leadTerm != 0 {
		c.serving = 0
		g.sm.SetServing(0)
		g.abandonProposalsLocked()
		g.mu.reads.fail(ErrNotLeader)
		g.progress.Store(nil)
		g.h.commits.dropGroup(g.id)
	}
	c.leadTerm, c.leadSince = leadTerm, c.ticks
	clear(g.mu.lastSeen)
	clear(g.mu.joined)
	if leadTerm != 0 {
		if chaos.Broken(chaos.ServedEarly) {
			c.serving = leadTerm
			g.sm.SetServing(leadTerm)
		}
		g.inDoubt.Store(false)
		g.h.count.leaderStarts.Add(1)
		g.h.log.Debug("raft: became leader", "group", uint64(g.id), "term", leadTerm)
		g.publishProgressLocked()
	}
}

// abandonProposalsLocked ends the proposals that are pending when leadership is lost. Their outcome
// is unknown, because the next leader may either commit or overwrite their entries.
func (g *Group) abandonProposalsLocked() {
	if chaos.Broken(chaos.OldTermAcknowledged) {
		g.ackUncommittedLocked()
	}
	g.failProposalsLocked(fmt.Errorf("%w: leadership was lost", ErrOutcomeUnknown))
}

// dispatchLocked routes each message of rd to the log writer, the apply queue or p's outgoing
// messages. The two local queues are filled under the group's lock to preserve Ready order. Their
// goroutines are woken later, after p has sent its messages.
func (g *Group) dispatchLocked(p *pass, rd *etcdraft.Ready) error {
	c := &g.mu.core
	if !etcdraft.IsEmptySnap(rd.Snapshot) {
		c.last = rd.Snapshot.GetMetadata().GetIndex()
		c.restored, c.acceptedSnap = c.last, true
	}
	g.noteAppendedLocked(rd.Entries)
	var voteRequests []*raftpb.Message
	for _, m := range rd.Messages {
		switch m.GetTo() {
		case etcdraft.LocalAppendThread:
			g.queueAppendLocked(p, m, voteRequests)
			voteRequests = nil
		case etcdraft.LocalApplyThread:
			g.traceCommittedLocked(m.GetEntries())
			g.h.backlog.add(m.GetEntries())
			if g.apply.add(&applyTask{entries: m.GetEntries(), responses: m.GetResponses()}) {
				p.applies = append(p.applies, g)
			}
		default:
			gm := GroupMessage{Group: g.id, Message: m, Quiesce: g.markLocked(m)}
			to := NodeID(m.GetTo())
			switch {
			case m.GetType() == raftpb.MsgSnap:
				p.snaps = append(p.snaps, gm)
			case m.GetType() == raftpb.MsgVote:
				voteRequests = append(voteRequests, m)
			case g.deferCommitLocked(m):
			default:
				p.out.add(to, gm)
			}
		}
	}
	if len(voteRequests) > 0 {
		panic("raft: vote requests without a hard state write") // etcd/raft puts both in one Ready
	}
	return nil
}

// noteAppendedLocked advances the end of the log. It does not tell proposals their indexes, since
// an entry that is only appended may still be overwritten.
func (g *Group) noteAppendedLocked(entries []*raftpb.Entry) {
	if chaos.Enabled && chaos.Broken(chaos.OldTermAcknowledged) {
		g.noteIndexesLocked(entries)
	}
	if n := len(entries); n > 0 {
		g.mu.core.last = entries[n-1].GetIndex()
	}
}

// queueAppendLocked queues a Ready's log write. Its vote requests are sent only once the write is
// durable, which is stricter than etcd/raft requires. Otherwise a candidate with a stalled disk
// could be elected by its peers, crash, forget its term, win the same term again and write
// different entries at the same index and term.
func (g *Group) queueAppendLocked(p *pass, m *raftpb.Message, voteRequests []*raftpb.Message) {
	c := &g.mu.core
	w := &logWork{g: g, entries: m.GetEntries(), responses: m.GetResponses()}
	if !etcdraft.IsEmptySnap(m.GetSnapshot()) {
		w.snap = m.GetSnapshot()
	}
	quiet := g.onlyDuplicateAcksLocked(w.responses)
	lazy := quiet && len(w.entries) == 0 && w.snap == nil
	if m.GetTerm() != 0 || m.GetVote() != 0 || m.GetCommit() != 0 {
		w.hard = &raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
		if !sameVote(w.hard, c.queuedHS) {
			lazy = false
		}
		c.queuedHS = w.hard
	}
	if len(voteRequests) > 0 {
		w.responses = slices.Concat(w.responses, voteRequests)
	}
	g.h.writer.queue(w)
	// A write that only advances the commit index can wait for the next batch.
	if !lazy {
		p.wakeWriter = true
	}
}

// sameVote reports whether a and b have the same term and vote.
func sameVote(a, b *raftpb.HardState) bool {
	return a.GetTerm() == b.GetTerm() && a.GetVote() == b.GetVote()
}

func (h *Host) sendSnapshot(gm GroupMessage) {
	to := gm.Message.GetTo()
	h.log.Info("raft: sending snapshot", "group", uint64(gm.Group), "to", to,
		"index", gm.Message.GetSnapshot().GetMetadata().GetIndex())
	h.cfg.Transport.SendSnapshot(NodeID(to), gm.Group, gm.Message, func(ok bool) {
		g := h.Group(gm.Group)
		if g == nil {
			return
		}
		status := etcdraft.SnapshotFinish
		if !ok {
			status = etcdraft.SnapshotFailure
		}
		g.inbox.addOp(func(g *Group) { g.core.ReportSnapshot(to, status) })
		g.kick()
	})
}
