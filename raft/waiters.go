package raft

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"maps"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/base/logutil"
)

// outcome is the result of a proposal or read.
type outcome struct {
	value any
	index uint64
	err   error
}

// headerBytes is the size of the header that matches an entry to its proposal: the proposal ID and
// node ID as big-endian uint64s. In a normal entry, the header precedes the data. In a
// configuration change, it is stored in the Context field. IDs start at a random value so that
// entries from before a restart match nothing.
const headerBytes = 16

func putHeader(b []byte, id uint64, node NodeID) {
	binary.BigEndian.PutUint64(b, id)
	binary.BigEndian.PutUint64(b[8:], uint64(node))
}

func header(b []byte) (id uint64, node NodeID, ok bool) {
	if len(b) < headerBytes {
		return 0, 0, false
	}
	return binary.BigEndian.Uint64(b), NodeID(binary.BigEndian.Uint64(b[8:])), true
}

// Proposal is a request that waits for its entry to be applied.
type Proposal struct {
	g     *Group
	id    uint64
	entry *raftpb.Entry // has no data once proposed; see Proposal.dropData
	conf  *raftpb.ConfChangeV2
	// The outcome goes to notify if it is set, and otherwise to done, which is buffered.
	notify func(result any, index uint64, err error)
	done   chan outcome

	// Guarded by the group's lock.
	term      uint64 // term of the proposal, or 0 until it is proposed
	completed bool
	trace     logutil.Trace
}

func (g *Group) newProposal(data ...[]byte) *Proposal {
	return g.initProposal(&Proposal{done: make(chan outcome, 1)}, data)
}

func (g *Group) initProposal(w *Proposal, data [][]byte) *Proposal {
	w.g, w.id = g, g.h.ids.Add(1)
	w.trace = logutil.StartTrace("queue")
	var header [headerBytes]byte
	putHeader(header[:], w.id, g.h.cfg.NodeID)
	size := headerBytes
	for _, part := range data {
		size += len(part)
	}
	b := append(allocProposal(size), header[:]...)
	for _, part := range data {
		b = append(b, part...)
	}
	w.entry = &raftpb.Entry{Type: raftpb.EntryNormal.Enum(), Data: b}
	return w
}

// minPooledBytes is the size of the smallest proposal whose buffer is reused.
const minPooledBytes = 16 << 10

// proposalBuffers[i] holds buffers with a capacity of 1<<i.
var proposalBuffers [bits.UintSize]sync.Pool

// allocProposal returns an empty buffer with room for size bytes.
func allocProposal(size int) []byte {
	if size < minPooledBytes {
		return make([]byte, 0, size)
	}
	class := bits.Len(uint(size - 1))
	if b, ok := proposalBuffers[class].Get().(*[]byte); ok {
		return *b
	}
	return make([]byte, 0, 1<<class)
}

// dropData frees the data of a proposal that etcd/raft has accepted, which it does by copying it.
func (w *Proposal) dropData() {
	data := w.entry.Data
	w.entry.Data = nil
	if w.conf == nil && len(data) >= minPooledBytes {
		proposalBuffers[bits.Len(uint(cap(data)-1))].Put(new(data[:0]))
	}
}

func (g *Group) newConfProposal(cc *raftpb.ConfChangeV2) (*Proposal, error) {
	w := &Proposal{g: g, id: g.h.ids.Add(1), done: make(chan outcome, 1), trace: logutil.StartTrace("queue")}
	w.conf = proto.Clone(cc).(*raftpb.ConfChangeV2)
	w.conf.Context = make([]byte, headerBytes)
	putHeader(w.conf.Context, w.id, g.h.cfg.NodeID)
	data, err := proto.Marshal(w.conf)
	if err != nil {
		return nil, fmt.Errorf("raft: group %d: encode configuration change: %w", g.id, err)
	}
	w.entry = &raftpb.Entry{Type: raftpb.EntryConfChangeV2.Enum(), Data: data}
	return w, nil
}

// enqueue adds w to its group's inbox, or fails it if the group is overloaded.
func (w *Proposal) enqueue() {
	if h := w.g.h; !h.backlog.admits(w.entry) || !w.g.inbox.addProposal(w, h.cfg.MaxUncommittedBytes) {
		w.complete(outcome{err: ErrOverloaded})
	}
}

func (w *Proposal) complete(o outcome) {
	if w.completed {
		return
	}
	w.completed = true
	if w.trace.Elapsed() >= logutil.SlowWrite {
		select {
		case w.g.h.slow <- slowProposal{group: w.g.id, applied: o.err == nil, trace: w.trace.Attr()}:
		default:
		}
	}
	if w.notify != nil {
		w.notify(o.value, o.index, o.err)
	} else {
		w.done <- o
	}
}

// maxUnloggedProposals limits the slow proposals that wait for the logger. Further ones are not logged.
const maxUnloggedProposals = 64

type slowProposal struct {
	group   GroupID
	applied bool
	trace   slog.Attr
}

// logSlowLoop logs slow proposals outside their groups' locks, because the logger may write to the very
// disk that has stalled.
func (h *Host) logSlowLoop() {
	log := logutil.RateLimited(h.log)
	for {
		select {
		case p := <-h.slow:
			log.Warn("raft: slow proposal",
				slog.Uint64("group", uint64(p.group)),
				slog.Bool("applied", p.applied),
				p.trace)
		case <-h.done:
			return
		}
	}
}

// Abandon fails a submitted proposal with cause, unless it has completed. The error also matches
// ErrOutcomeUnknown if the entry may still be applied.
func (w *Proposal) Abandon(cause error) {
	w.g.mu.Lock()
	defer w.g.mu.Unlock()
	if w.term != 0 { // already proposed; proposeLocked skips a proposal abandoned earlier
		delete(w.g.mu.waiters, w.id)
		cause = fmt.Errorf("%w: %w", ErrOutcomeUnknown, cause)
	}
	w.complete(outcome{err: cause})
}

// waiterLocked returns the in-flight proposal identified by hdr, or nil.
func (g *Group) waiterLocked(hdr []byte) *Proposal {
	id, node, ok := header(hdr)
	if !ok || node != g.h.cfg.NodeID {
		return nil
	}
	return g.mu.waiters[id]
}

// traceCommittedLocked records that the proposals of some entries now wait only to be applied.
func (g *Group) traceCommittedLocked(entries []*raftpb.Entry) {
	for _, e := range entries {
		if w := g.waiterLocked(e.GetData()); w != nil {
			w.trace.Enter("apply")
		}
	}
}

// resolveLocked completes the proposal identified by hdr. If the entry's term differs from the
// proposal's, it is not the entry this replica appended, and the outcome is unknown.
func (g *Group) resolveLocked(hdr []byte, e *raftpb.Entry, value any) {
	w := g.waiterLocked(hdr)
	if w == nil {
		return
	}
	delete(g.mu.waiters, w.id)
	if w.term != e.GetTerm() {
		w.complete(outcome{err: fmt.Errorf("%w: proposal was made in term %d, but the applied entry with its ID has term %d",
			ErrOutcomeUnknown, w.term, e.GetTerm())})
		return
	}
	o := outcome{value: value, index: e.GetIndex()}
	if err, ok := value.(error); ok && w.conf != nil {
		o = outcome{err: err}
	}
	w.complete(o)
}

// noteIndexesLocked records each proposal's log index. Only the deliberate bug in
// ackUncommittedLocked needs these indexes.
func (g *Group) noteIndexesLocked(entries []*raftpb.Entry) {
	for _, e := range entries {
		if id, _, ok := header(e.GetData()); ok && g.mu.waiters[id] != nil {
			g.mu.waiters[id].entry.Index = new(e.GetIndex())
		}
	}
}

// ackUncommittedLocked implements the deliberate bug chaos.OldTermAcknowledged: it reports success
// for proposals that a new leader may overwrite.
func (g *Group) ackUncommittedLocked() {
	for id, w := range g.mu.waiters {
		if index := w.entry.GetIndex(); index > 0 {
			delete(g.mu.waiters, id)
			w.complete(outcome{index: index})
		}
	}
}

func (g *Group) failProposalsLocked(err error) {
	for id, w := range g.mu.waiters {
		delete(g.mu.waiters, id)
		w.complete(outcome{err: err})
	}
}

// read is a pending ReadIndex call.
type read struct {
	done      chan outcome // buffered; receives one value
	abandoned atomic.Bool
}

func (r *read) complete(o outcome) { r.done <- o }

// readers tracks pending ReadIndex calls in two stages: those waiting for a quorum to confirm
// leadership, keyed by request ID, and those waiting for their read index to be applied.
type readers struct {
	unconfirmed map[uint64][]*read
	confirmed   []confirmedReads // sorted by index
}

type confirmedReads struct {
	index uint64
	reads []*read
}

func (r *readers) fail(err error) {
	for _, rs := range r.unconfirmed {
		completeReads(rs, outcome{err: err})
	}
	for _, c := range r.confirmed {
		completeReads(c.reads, outcome{err: err})
	}
	*r = readers{}
}

func completeReads(rs []*read, o outcome) {
	for _, r := range rs {
		r.complete(o)
	}
}

// release completes the reads that have passed the quorum check and whose read index has now been
// applied.
func (r *readers) release(applied uint64) {
	n := 0
	for n < len(r.confirmed) && r.confirmed[n].index <= applied {
		completeReads(r.confirmed[n].reads, outcome{index: r.confirmed[n].index})
		n++
	}
	r.confirmed = r.confirmed[n:]
}

// beginReadsLocked starts one ReadIndex quorum check that is shared by a batch of reads.
func (g *Group) beginReadsLocked(reads []*read) {
	c := &g.mu.core
	live := reads[:0]
	for _, r := range reads {
		if !r.abandoned.Load() {
			live = append(live, r)
		}
	}
	switch {
	case len(live) == 0:
		return
	case c.leadTerm == 0:
		completeReads(live, outcome{err: ErrNotLeader})
		return
	case c.serving != c.leadTerm:
		completeReads(live, outcome{err: ErrNotReady})
		return
	}
	c.readSeq++
	id := g.h.ids.Add(1)
	if g.mu.reads.unconfirmed == nil {
		g.mu.reads.unconfirmed = make(map[uint64][]*read)
	}
	g.mu.reads.unconfirmed[id] = live
	g.core.ReadIndex(binary.BigEndian.AppendUint64(nil, id))
}

// retryReadsLocked reissues the pending ReadIndex requests after the leader becomes the only voter.
// They would otherwise wait forever for removed peers.
func (g *Group) retryReadsLocked() {
	if g.mu.core.leadTerm == 0 {
		return
	}
	for _, id := range slices.Sorted(maps.Keys(g.mu.reads.unconfirmed)) {
		g.core.ReadIndex(binary.BigEndian.AppendUint64(nil, id))
	}
}

// confirmReadLocked is called when a quorum has confirmed leadership for a ReadIndex request.
func (g *Group) confirmReadLocked(ctx []byte, index uint64) {
	if len(ctx) != 8 {
		return
	}
	id := binary.BigEndian.Uint64(ctx)
	rs := g.mu.reads.unconfirmed[id]
	if rs == nil {
		return
	}
	delete(g.mu.reads.unconfirmed, id)
	g.mu.reads.confirmed = append(g.mu.reads.confirmed, confirmedReads{index, rs})
}

// transfer is a pending TransferLeader call.
type transfer struct {
	to       NodeID
	started  bool   // the transfer was passed to etcd/raft
	startBy  uint64 // tick at which to start even if proposals are in flight
	deadline uint64 // tick at which the transfer fails
	done     chan error
}

func (g *Group) queueTransferLocked(t *transfer) {
	c := &g.mu.core
	switch {
	case c.leadTerm == 0:
		t.done <- ErrNotLeader
	case t.to == g.h.cfg.NodeID:
		t.done <- nil
	case !slices.Contains(g.config.Load().conf.GetVoters(), uint64(t.to)):
		t.done <- fmt.Errorf("raft: group %d: node %d is not a voter: %w", g.id, t.to, ErrTransfer)
	default:
		t.deadline = c.ticks + 2*uint64(g.h.cfg.ElectionTicks)
		t.startBy = c.ticks + uint64(g.h.cfg.ElectionTicks)/2
		g.mu.transfers = append(g.mu.transfers, t)
	}
}

// startTransfersLocked passes pending leadership transfers to etcd/raft once the in-flight
// proposals are applied, or after half an election timeout. Proposals that are still in flight
// when leadership moves fail with ErrOutcomeUnknown.
func (g *Group) startTransfersLocked() {
	c := &g.mu.core
	for _, t := range g.mu.transfers {
		if !t.started && c.leadTerm != 0 && (len(g.mu.waiters) == 0 || c.ticks >= t.startBy) {
			t.started = true
			g.core.TransferLeader(uint64(t.to))
		}
	}
}

// pendingTransfereeLocked returns the target of a transfer that has not started yet, or 0.
func (g *Group) pendingTransfereeLocked() NodeID {
	for _, t := range g.mu.transfers {
		if !t.started {
			return t.to
		}
	}
	return 0
}

// shedLeadershipLocked transfers leadership to the most up-to-date follower. A leader with a
// stalled disk or damaged data needs this: it cannot apply entries, yet its heartbeats prevent an
// election.
func (g *Group) shedLeadershipLocked() {
	if g.mu.core.leadTerm == 0 {
		return
	}
	g.publishProgressLocked()
	var best FollowerProgress
	for _, f := range *g.progress.Load() {
		if f.Active && !f.Learner && !f.Snapshot && f.Match > best.Match {
			best = f
		}
	}
	if best.Node != 0 {
		g.core.TransferLeader(uint64(best.Node)) // repeated calls have no effect
	}
}

// checkTransfersLocked completes the transfers that have succeeded, failed or timed out.
func (g *Group) checkTransfersLocked() {
	c := &g.mu.core
	rest := g.mu.transfers[:0]
	for _, t := range g.mu.transfers {
		switch {
		case c.lead == uint64(t.to):
			t.done <- nil
		case c.lead != 0 && c.lead != uint64(g.h.cfg.NodeID):
			t.done <- fmt.Errorf("raft: group %d: node %d was elected instead: %w", g.id, c.lead, ErrTransfer)
		case c.ticks >= t.deadline:
			t.done <- fmt.Errorf("raft: group %d: timed out waiting for node %d to become leader: %w", g.id, t.to, ErrTransfer)
		default:
			rest = append(rest, t)
		}
	}
	clear(g.mu.transfers[len(rest):])
	g.mu.transfers = rest
}

func (g *Group) failTransfersLocked(err error) {
	for _, t := range g.mu.transfers {
		t.done <- err
	}
	g.mu.transfers = nil
}
