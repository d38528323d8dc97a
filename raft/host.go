package raft

import (
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// Host runs all Raft groups on a node. It is safe for concurrent use.
type Host struct {
	cfg   Config
	log   *slog.Logger
	slow  chan slowProposal // to be logged
	count counters
	ids   atomic.Uint64 // last ID assigned to a proposal or read

	backlog backlog
	writer  logWriter
	ready   runQueue // groups handed off to a worker
	applies runQueue // groups with pending apply tasks
	// truncates holds the groups whose logs may need truncation.
	truncates runQueue
	commits   commitNotifier
	live      liveness
	boot      uint64 // random ID that lets peers detect a restart; see NodeHeartbeat.Boot
	done      chan struct{}
	wg        sync.WaitGroup

	groups atomic.Pointer[groupSet] // copied on write, under mu
	mu     struct {
		sync.Mutex
		started bool
		closed  bool
		fatal   error // the error that stopped the host, if any
	}
}

type groupSet struct {
	byID map[GroupID]*Group
	list []*Group // sorted by ID
}

// NewHost validates cfg and returns a Host that is not yet started.
func NewHost(cfg Config) (*Host, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	h := &Host{cfg: cfg, log: cfg.Logger.With("node", uint64(cfg.NodeID)), done: make(chan struct{})}
	h.groups.Store(&groupSet{})
	h.ids.Store(cfg.Seed)
	if cfg.Seed == 0 {
		h.ids.Store(rand.Uint64())
	}
	h.boot = h.ids.Load()
	h.slow = make(chan slowProposal, maxUnloggedProposals)
	h.backlog.limit = int64(cfg.MaxBacklogBytes)
	h.live.init()
	h.writer.init(h)
	h.ready.init()
	h.applies.init()
	h.truncates.init()
	h.commits.init()
	return h, nil
}

// Start starts the background goroutines. If this node is a group's only voter, it becomes that
// group's leader immediately.
func (h *Host) Start() {
	if !h.start() {
		return
	}
	for _, g := range h.groupList() {
		g.campaignIfSoleVoter()
	}
}

func (h *Host) start() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.mu.started || h.mu.closed {
		return false
	}
	h.mu.started = true
	h.wg.Go(h.writer.run)
	h.wg.Go(h.tickLoop)
	h.wg.Go(h.logSlowLoop)
	h.wg.Go(h.truncateLoop)
	h.wg.Go(func() { h.delayLoop(h.commits.wake, h.cfg.CommitDelay, h.flushCommits) })
	for range h.cfg.Workers {
		h.wg.Go(h.workLoop)
	}
	for range h.cfg.Appliers {
		h.wg.Go(h.applyLoop)
	}
	return true
}

// Close stops all groups, fails pending requests and waits for the background goroutines, including
// their calls to state machines and the log store. It returns the host's fatal error, if any.
func (h *Host) Close() error {
	h.mu.Lock()
	first := !h.mu.closed
	h.mu.closed = true
	h.mu.Unlock()
	if first {
		h.stopGroups(ErrClosed)
		close(h.done)
	}
	h.wg.Wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mu.fatal
}

// AddGroup opens a group from its log and state machine. It may be called before or after Start. If
// the state is ahead of the log, as for a new replica or after a crash during snapshot
// installation, AddGroup first durably resets the log.
func (h *Host) AddGroup(gc GroupConfig) (*Group, error) {
	if gc.StateMachine == nil {
		return nil, fmt.Errorf("raft: group %d: StateMachine is missing", gc.ID)
	}
	if h.Group(gc.ID) != nil {
		return nil, fmt.Errorf("raft: group %d already exists", gc.ID)
	}
	g, err := openGroup(h, gc)
	if err != nil {
		return nil, err
	}
	started, err := h.register(g)
	if err != nil {
		return nil, err
	}
	if started {
		g.campaignIfSoleVoter()
	}
	return g, nil
}

// register adds g to the host and reports whether the host has started.
func (h *Host) register(g *Group) (started bool, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.mu.closed || h.mu.fatal != nil {
		return false, ErrClosed
	}
	old := h.groups.Load()
	if old.byID[g.id] != nil {
		return false, fmt.Errorf("raft: group %d already exists", g.id)
	}
	next := &groupSet{byID: maps.Clone(old.byID)}
	if next.byID == nil {
		next.byID = make(map[GroupID]*Group)
	}
	next.byID[g.id] = g
	next.list = append(slices.Clone(old.list), g)
	slices.SortFunc(next.list, byID)
	h.groups.Store(next)
	return h.mu.started, nil
}

// RemoveGroup stops the local replica of a group and waits for its pending writes and applies.
// In-flight proposals fail with ErrOutcomeUnknown. The caller may then delete the log and state,
// but must keep the hard state so that a recreated replica cannot vote twice in a term.
//
// The host must be started. RemoveGroup fails with ErrNoGroup or ErrClosed.
func (h *Host) RemoveGroup(id GroupID) error {
	h.mu.Lock()
	old := h.groups.Load()
	g := old.byID[id]
	if g == nil {
		h.mu.Unlock()
		return fmt.Errorf("raft: group %d: %w", id, ErrNoGroup)
	}
	next := &groupSet{byID: maps.Clone(old.byID)}
	delete(next.byID, id)
	next.list = slices.DeleteFunc(slices.Clone(old.list), func(x *Group) bool { return x == g })
	h.groups.Store(next)
	h.mu.Unlock()

	g.removed.Store(true)
	g.stop(ErrNoGroup)
	h.commits.dropGroup(id)
	// Drain the log writer first, because it can add snapshot installations to the apply queue.
	written := make(chan struct{})
	applied := make(chan struct{})
	h.writer.queue(&logWork{g: g, end: written})
	h.writer.wakeUp(false)
	select {
	case <-written:
	case <-h.done:
		return ErrClosed
	}
	if g.apply.add(&applyTask{end: applied}) {
		h.applies.push(g)
	}
	select {
	case <-applied:
		return nil
	case <-h.done:
		return ErrClosed
	}
}

// Group returns the local replica of a group, or nil if there is none.
func (h *Host) Group(id GroupID) *Group { return h.groups.Load().byID[id] }

func (h *Host) groupList() []*Group { return h.groups.Load().list }

// Step delivers incoming messages and takes ownership of them. It may process them on the calling
// goroutine but never waits for a disk sync or an apply. Messages are dropped and counted if they
// are malformed or misaddressed, the group is unknown, or its inbox or the backlog is full.
func (h *Host) Step(msgs []GroupMessage) {
	p := h.newPass()
	var last *Group
	for _, gm := range msgs {
		if !h.admits(gm) {
			continue
		}
		g := last
		if g == nil || g.id != gm.Group {
			g = h.Group(gm.Group)
			if g == nil {
				h.count.droppedNoGroup.Add(1)
				continue
			}
		}
		if g.enqueue(gm) && g != last {
			// Schedule a group only after enqueuing all of its consecutive messages. Otherwise
			// another goroutine could finish processing the group between two messages and miss the
			// second.
			if last != nil {
				p.add(last)
			}
			last = g
		}
	}
	if last != nil {
		p.add(last)
	}
	p.run()
}

// admits reports whether gm has a valid sender, recipient, type and term. It logs and counts
// invalid messages.
func (h *Host) admits(gm GroupMessage) bool {
	err := checkEnvelope(h.cfg.NodeID, gm)
	if err != nil {
		h.count.droppedInvalid.Add(1)
		h.log.Warn("raft: message dropped", "group", uint64(gm.Group), "err", err)
	}
	return err == nil
}

// ReportUnreachable reports that messages to a node were lost, so that leaders stop pipelining
// appends to it. It never blocks.
func (h *Host) ReportUnreachable(node NodeID) {
	p := h.newPass()
	for _, g := range h.groupList() {
		if g.quiesced.Load() != 0 && !g.config.Load().has(node) {
			continue
		}
		if g.role.Load().Leading && g.inbox.addUnreachable(node) {
			p.add(g)
		}
	}
	p.run()
}

func (h *Host) tickLoop() {
	t := h.cfg.Clock.NewTicker(h.cfg.TickInterval)
	defer t.Stop()
	for {
		select {
		case <-t.C():
			h.tick()
		case <-h.done:
			return
		}
	}
}

// groupsPerPass limits how many groups a tick processes in one batch. Other goroutines cannot
// process those groups until the batch ends.
const groupsPerPass = 32

// tick advances the logical clock of every group that is not quiesced.
func (h *Host) tick() {
	stalled := h.writer.stalled()
	if stalled {
		h.count.diskStalls.Add(1)
	}
	out := h.live.tick(uint64(h.cfg.ElectionTicks))
	h.sendHeartbeats(out.ticks)
	for chunk := range slices.Chunk(h.groupList(), groupsPerPass) {
		p := h.newPass()
		for _, g := range chunk {
			stepDown := (stalled || g.damaged.Load()) && g.role.Load().Leading
			if g.quiesced.Load() != 0 {
				if !stepDown && !out.affect(g) {
					if out.ticks%truncateEveryTicks == 0 {
						// If the applied state was flushed to disk since the last check, more log
						// entries can be truncated.
						g.considerTruncation()
					}
					continue
				}
				g.inbox.addWake()
			}
			g.inbox.addTick()
			if stepDown {
				g.inbox.addOp((*Group).shedLeadershipLocked)
			}
			p.add(g)
		}
		p.run()
	}
	h.writer.onTick()
}

func (h *Host) workLoop() {
	for h.workStep(true) {
	}
}

// workStep processes one group that was handed off to the workers. If no group is queued, it blocks
// if the wait flag is set and returns false otherwise. It also returns false if the host is closed.
func (h *Host) workStep(wait bool) bool {
	g := h.ready.pop(wait, h.done)
	if g == nil {
		return false
	}
	p := h.newPass()
	p.takeOver(g)
	p.run()
	return true
}

// fail stops the host after an unrecoverable error. The caller must not hold Group.mu.
func (h *Host) fail(g *Group, err error) {
	if g.removed.Load() {
		return
	}
	h.mu.Lock()
	if h.mu.fatal != nil || h.mu.closed {
		h.mu.Unlock()
		return
	}
	h.mu.fatal = err
	h.mu.Unlock()
	h.log.Error("raft: stopping after fatal error", "group", uint64(g.id), "err", err)
	h.stopGroups(err)
	if f := h.cfg.Hooks.OnFatal; f != nil {
		f(g.id, err)
	}
}

func (h *Host) failed() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mu.fatal != nil
}

func (h *Host) stopGroups(err error) {
	for _, g := range h.groupList() {
		g.stop(err)
	}
}

// coreConfig returns the etcd/raft configuration for g. The read protocol depends on the hard-coded
// options; see DESIGN.md.
func (h *Host) coreConfig(g *Group, applied uint64) *etcdraft.Config {
	return &etcdraft.Config{
		ID:                        uint64(h.cfg.NodeID),
		ElectionTick:              h.cfg.ElectionTicks,
		HeartbeatTick:             h.cfg.HeartbeatTicks,
		Storage:                   throttledStorage{g.storage, g},
		Applied:                   applied,
		AsyncStorageWrites:        true,
		MaxSizePerMsg:             h.cfg.MaxMessageBytes,
		MaxCommittedSizePerReady:  h.cfg.MaxApplyingBytes,
		MaxUncommittedEntriesSize: h.cfg.MaxUncommittedBytes,
		MaxInflightMsgs:           h.cfg.MaxInflightMessages,
		MaxInflightBytes:          h.cfg.MaxInflightBytes,
		CheckQuorum:               true,
		PreVote:                   true,
		ReadOnlyOption:            etcdraft.ReadOnlySafe,
		Logger:                    coreLogger{h.log.With("group", uint64(g.id))},
		DisableProposalForwarding: true,
		StepDownOnRemoval:         true,
	}
}

// runQueue is a FIFO queue of groups. Callers ensure that a group is queued at most once.
type runQueue struct {
	mu struct {
		sync.Mutex
		groups []*Group
	}
	wake chan struct{} // signaled when the queue may be non-empty
}

func (q *runQueue) init() { q.wake = make(chan struct{}, 1) }

func (q *runQueue) push(g *Group) {
	q.mu.Lock()
	q.mu.groups = append(q.mu.groups, g)
	q.mu.Unlock()
	signal(q.wake)
}

// pop dequeues a group. If the queue is empty, it blocks if the wait flag is set and returns nil
// otherwise. It also returns nil once the done channel is closed.
func (q *runQueue) pop(wait bool, done <-chan struct{}) *Group {
	for {
		select {
		case <-done:
			return nil
		default:
		}
		q.mu.Lock()
		if n := len(q.mu.groups); n > 0 {
			g := q.mu.groups[0]
			q.mu.groups[0] = nil
			q.mu.groups = q.mu.groups[1:]
			q.mu.Unlock()
			if n > 1 {
				signal(q.wake) // wake another worker for the remaining groups
			}
			return g
		}
		q.mu.Unlock()
		if !wait {
			return nil
		}
		select {
		case <-q.wake:
		case <-done:
			return nil
		}
	}
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// checkEnvelope validates the message fields that do not depend on group state.
func checkEnvelope(self NodeID, gm GroupMessage) error {
	m := gm.Message
	switch {
	case m == nil:
		return errNilMessage
	case m.GetTo() != uint64(self):
		return fmt.Errorf("%v from node %d is addressed to node %d, but this is node %d",
			m.GetType(), m.GetFrom(), m.GetTo(), self)
	case m.GetFrom() == 0 || m.GetFrom() == uint64(self) || m.GetFrom() >= maxNodeID:
		return fmt.Errorf("%v has invalid sender %d", m.GetType(), m.GetFrom())
	case !peerMessage(m.GetType()):
		return fmt.Errorf("%v from node %d is not a peer message type", m.GetType(), m.GetFrom())
	case m.GetTerm() == 0:
		return fmt.Errorf("%v from node %d has no term", m.GetType(), m.GetFrom())
	}
	return nil
}

// peerMessage reports whether replicas send messages of type t to each other. The other types are
// either local to a node or used to forward requests to the leader, which kvd never does.
func peerMessage(t raftpb.MessageType) bool {
	switch t {
	case raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp,
		raftpb.MsgPreVote, raftpb.MsgPreVoteResp, raftpb.MsgSnap,
		raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgTimeoutNow:
		return true
	}
	return false
}
