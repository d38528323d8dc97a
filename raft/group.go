package raft

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// GroupConfig describes a group to add to a Host.
type GroupConfig struct {
	ID           GroupID
	StateMachine StateMachine
	// InDoubt means that the last write to the log was unreadable and may have been acknowledged.
	// It must be set on every start until Status.InDoubt is false. See doubt.go.
	InDoubt bool
	// NoCommitDelay exempts the group from Config.CommitDelay. It is for a group whose callers wait
	// until a follower has applied their change.
	NoCommitDelay bool
}

// Group is this node's replica of a Raft group. It is safe for concurrent use.
type Group struct {
	h       *Host
	id      GroupID
	sm      StateMachine
	storage *coreStorage
	inbox   inbox
	turn    turn
	apply   applyQueue
	written writeBackState // owned by the log writer

	defersCommits bool // see defercommit.go

	role     atomic.Pointer[role]
	commit   atomic.Uint64
	applied  atomic.Uint64
	config   atomic.Pointer[config]
	progress atomic.Pointer[[]FollowerProgress]

	priorCommit atomic.Uint64 // see Status.PriorCommit

	// quiesced is 0 while the group is awake. While the group is quiesced, it is 1 plus the number
	// of peer starts (liveness.boots) seen when the group last checked its peers. Comparing that
	// number with the current one reveals a peer's restart. The group quiesces and wakes only while
	// mu is held.
	quiesced atomic.Uint64

	trimIndex    atomic.Uint64 // see TrimLog
	wantTruncate atomic.Bool
	removed      atomic.Bool           // set by RemoveGroup; later errors are ignored
	halted       atomic.Pointer[error] // see Halt
	inDoubt      atomic.Bool           // see doubt.go; cleared only while mu is held
	damaged      atomic.Bool           // see damage.go
	recovered    EntryID               // the last committed entry at startup
	logSize      logSize
	holds        logHolds

	// mu guards the etcd/raft RawNode and the fields in this struct. It is never held while waiting
	// for a disk sync, an apply or the network.
	mu struct {
		sync.Mutex
		core      coreState
		waiters   map[uint64]*Proposal // in-flight proposals by ID
		reads     readers
		transfers []*transfer
		quiesce   quiesceState
		lastSeen  map[NodeID]uint64 // leader only: tick of each peer's last message
		joined    map[NodeID]uint64 // leader only: log index at which each new peer joined
		ends      logEnds           // while in doubt
		stopped   error             // non-nil once the group has stopped
	}
	core *etcdraft.RawNode // guarded by mu
}

// coreState mirrors the state of the etcd/raft RawNode as of the last Ready.
type coreState struct {
	term         uint64
	lead         uint64
	leadTerm     uint64            // the term this replica leads, or 0
	leadSince    uint64            // tick at which leadTerm last changed
	serving      uint64            // last value passed to SetServing
	last         uint64            // last log index, including unstable entries
	restored     uint64            // index of the last snapshot accepted by etcd/raft
	acceptedSnap bool              // etcd/raft accepted the most recent MsgSnap
	readSeq      uint64            // ReadIndex rounds started in this term
	ticks        uint64            // tick count; starts above ElectionTicks so subtraction cannot underflow
	tickCommit   uint64            // commit index at the last tick
	queuedHS     *raftpb.HardState // last hard state queued for the log writer
	acked        appendAck         // highest acknowledgment queued for the leader

	// These fields are for throttledStorage.
	inReady       bool   // etcd/raft is building a Ready
	heartbeatFrom uint64 // follower whose heartbeat response is being processed; otherwise 0
	loaded        int64  // bytes read from the log for followers; moved to pass.loaded
}

// role holds the leadership fields that must be read atomically.
type role struct {
	Leader  NodeID
	Term    uint64
	Leading bool
}

// config pairs a configuration with the index of its log entry. They are stored together because
// clients use the index to validate a cached configuration.
type config struct {
	id    uint64
	conf  *raftpb.ConfState
	since time.Time
}

func openGroup(h *Host, gc GroupConfig) (*Group, error) {
	st, stateErr := gc.StateMachine.Open()
	if stateErr != nil && (st.Index == 0 || !h.isDamage(stateErr)) {
		return nil, fmt.Errorf("raft: group %d: open state: %w", gc.ID, stateErr)
	}
	if st.Conf == nil {
		st.Conf = &raftpb.ConfState{}
	}
	if err := checkConfState(st.Conf); err != nil {
		return nil, fmt.Errorf("raft: group %d: invalid stored configuration: %w", gc.ID, err)
	}
	ls, err := h.cfg.Log.Open(gc.ID)
	if err != nil {
		return nil, fmt.Errorf("raft: group %d: open log: %w", gc.ID, err)
	}
	if ls, err = reconcile(gc.ID, h.cfg.Log, ls, st); err != nil {
		return nil, err
	}
	ls.Hard = restartState(ls.Hard)
	g := &Group{h: h, id: gc.ID, sm: gc.StateMachine}
	g.defersCommits = h.cfg.CommitDelay > 0 && !gc.NoCommitDelay
	g.storage = newCoreStorage(g.id, h.cfg.Log, ls, st)
	g.written.hard, g.written.truncated = ls.Hard, ls.Truncated
	g.mu.waiters = make(map[uint64]*Proposal)
	g.mu.lastSeen = make(map[NodeID]uint64)
	g.mu.joined = make(map[NodeID]uint64)
	g.mu.ends = logEnds{}
	g.inDoubt.Store(gc.InDoubt)
	g.recovered.Index = ls.Hard.GetCommit()
	if g.recovered.Term, err = g.storage.Term(g.recovered.Index); err != nil {
		return nil, fmt.Errorf("raft: group %d: read term of entry %d: %w", gc.ID, g.recovered.Index, err)
	}
	if stateErr != nil {
		g.markDamaged(stateErr)
	}
	g.mu.core.term = ls.Hard.GetTerm()
	g.mu.core.last = ls.Last
	g.mu.core.ticks = uint64(h.cfg.ElectionTicks) + 1
	g.mu.core.queuedHS = ls.Hard
	g.mu.core.tickCommit = ls.Hard.GetCommit()
	g.commit.Store(ls.Hard.GetCommit())
	g.priorCommit.Store(ls.Hard.GetCommit())
	g.applied.Store(st.Index)
	g.config.Store(&config{st.ConfigID, st.Conf, g.h.cfg.Clock.Now()})
	g.role.Store(&role{Term: ls.Hard.GetTerm()})
	// Publish the term before the core can respond to any message.
	g.sm.SetTerm(ls.Hard.GetTerm())
	g.sm.SetServing(0)
	err = g.guard(func() error {
		var err error
		g.core, err = etcdraft.NewRawNode(h.coreConfig(g, st.Index))
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("raft: group %d: create RawNode: %w", gc.ID, err)
	}
	return g, nil
}

// restartState returns the hard state with which a replica restarts, given the stored one, which
// may be nil. The term and the vote must survive, or the replica could vote twice in one term.
func restartState(stored *raftpb.HardState) *raftpb.HardState {
	if chaos.Enabled && chaos.Broken(chaos.ForgetTerm) && stored != nil {
		return &raftpb.HardState{Term: new(uint64(0)), Vote: new(uint64(0)), Commit: stored.Commit}
	}
	return stored
}

// ID returns the group's ID.
func (g *Group) ID() GroupID { return g.id }

// kick processes the inbox on this goroutine, unless another goroutine is already processing it.
func (g *Group) kick() {
	p := g.h.newPass()
	p.add(g)
	p.run()
}

// Propose replicates a copy of data and waits until this replica has applied it. It returns the
// result of StateMachine.Apply and the entry's index.
//
// If the error matches ErrOutcomeUnknown, the proposal may or may not be applied. Any other error
// (ErrNotLeader, ErrOverloaded, ErrClosed or a context error) means that nothing was proposed.
//
// The entry holds a concatenated copy of the data slices, so the caller may reuse them.
func (g *Group) Propose(ctx context.Context, data ...[]byte) (result any, index uint64, err error) {
	if err := ctx.Err(); err != nil {
		return nil, 0, err
	}
	r := g.propose(ctx, g.newProposal(data...))
	return r.value, r.index, r.err
}

// ProposeConfChange replicates a membership change and waits until this replica has applied it.
// cc.Context is ignored. It returns ErrConfChangeRefused if the change is invalid or another is in
// progress, and otherwise fails like Propose.
func (g *Group) ProposeConfChange(ctx context.Context, cc *raftpb.ConfChangeV2) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	w, err := g.newConfProposal(cc)
	if err != nil {
		return err
	}
	return g.propose(ctx, w).err
}

func (g *Group) propose(ctx context.Context, w *Proposal) outcome {
	w.enqueue()
	g.kick()
	select {
	case r := <-w.done:
		return r
	case <-ctx.Done():
		w.Abandon(ctx.Err())
		return <-w.done
	}
}

// ReadIndex confirms leadership with a quorum and waits until this replica has applied everything
// committed before the call. It returns that commit index.
//
// It fails with ErrNotLeader, ErrNotReady, ErrClosed or a context error.
func (g *Group) ReadIndex(ctx context.Context) (index uint64, err error) {
	if err := ctx.Err(); err != nil {
		return 0, err
	}
	r := &read{done: make(chan outcome, 1)}
	g.inbox.addRead(r)
	g.kick()
	select {
	case o := <-r.done:
		return o.index, o.err
	case <-ctx.Done():
		r.abandoned.Store(true)
		return 0, ctx.Err()
	}
}

// TransferLeader transfers leadership to a voter and waits until this replica sees it as leader.
// In-flight proposals get up to half an election timeout to finish, and new ones are rejected.
//
// It returns ErrNotLeader on a follower, and ErrTransfer if another node is elected or two election
// timeouts pass.
func (g *Group) TransferLeader(ctx context.Context, to NodeID) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	t := &transfer{to: to, done: make(chan error, 1)}
	g.inbox.addTransfer(t)
	g.kick()
	select {
	case err := <-t.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Step delivers m to this replica and takes ownership of m. Unlike Host.Step, it never delivers to
// a replica that was recreated under the same group ID.
func (g *Group) Step(m *raftpb.Message) {
	h := g.h
	gm := GroupMessage{Group: g.id, Message: m}
	if !h.admits(gm) || !g.enqueue(gm) {
		g.dropSnapshot(m)
		return
	}
	g.kick()
}

// fitsOnDisk reports whether the log has room for entries after all those that are queued.
func (g *Group) fitsOnDisk(entries []*raftpb.Entry) bool {
	admits := g.h.cfg.DiskAdmits
	size := dataBytes(entries)
	return size == 0 || admits == nil || g.id == 0 || admits(size, g.h.backlog.bytes.Load())
}

// enqueue adds a message to the inbox. It returns false if the inbox or the disk is full, or if the
// host has reached Config.MaxBacklogBytes.
func (g *Group) enqueue(gm GroupMessage) bool {
	entries := gm.Message.GetEntries()
	if !g.h.backlog.admits(entries...) || !g.fitsOnDisk(entries) || !g.inbox.addMessage(gm, g.h.cfg.MaxInboxMessages) {
		g.h.count.droppedFull.Add(1)
		return false
	}
	g.h.backlog.add(entries)
	return true
}

// Campaign starts an election if this replica is eligible to lead.
func (g *Group) Campaign() {
	g.inbox.addOp(func(g *Group) { _ = g.core.Campaign() })
	g.kick()
}

// campaignIfSoleVoter starts an election if this replica is the only voter.
func (g *Group) campaignIfSoleVoter() {
	c := g.config.Load().conf
	if v := c.GetVoters(); len(v) == 1 && NodeID(v[0]) == g.h.cfg.NodeID && len(c.GetVotersOutgoing()) == 0 {
		g.Campaign()
	}
}

// stop permanently stops the group and fails all pending requests.
func (g *Group) stop(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.stopped != nil {
		return
	}
	g.mu.stopped = err
	if g.mu.core.serving != 0 {
		g.mu.core.serving = 0
		g.sm.SetServing(0)
	}
	g.mu.core.leadTerm = 0
	g.publishRoleLocked(nil)
	g.failProposalsLocked(fmt.Errorf("%w: %w", ErrOutcomeUnknown, err))
	g.mu.reads.fail(ErrClosed)
	g.failTransfersLocked(ErrClosed)
	in := g.inbox.take()
	g.h.backlog.removeMessages(in.messages)
	g.refuse(in)
}

// refuse fails unprocessed requests with ErrClosed.
func (g *Group) refuse(in work) {
	for _, w := range in.proposals {
		w.complete(outcome{err: ErrClosed})
	}
	for _, r := range in.reads {
		r.complete(outcome{err: ErrClosed})
	}
	for _, t := range in.transfers {
		t.done <- ErrClosed
	}
}
