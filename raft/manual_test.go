package raft

import (
	crand "crypto/rand"
	"encoding/binary"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// manualCluster is a cluster of unstarted hosts that the test drives step by step.
type manualCluster struct {
	t      testing.TB
	nodes  map[NodeID]*manualNode
	groups []GroupID
	conf   func(*Config)
	clock  *clock.Manual
	net    []packet
	// cut, if set, selects the packets to drop.
	cut   func(packet) bool
	trace []string
	// violations lists the invariant violations found so far.
	violations []string
	// leaders records the leader of each group and term.
	leaders map[GroupID]map[uint64]NodeID
}

type manualNode struct {
	id       NodeID
	log      *memLog
	sms      map[GroupID]*machine
	host     *Host // nil while the node is down
	fatalErr error // the error passed to OnFatal
	m        *manualCluster
	runs     uint64
	inDoubt  bool // see GroupConfig.InDoubt
}

type packet struct {
	from, to NodeID
	gm       GroupMessage
	done     func(bool)     // completion callback of a snapshot
	beat     *NodeHeartbeat // set instead of gm for a node heartbeat
}

func (p packet) kind() string {
	if p.beat != nil {
		return "NodeHeartbeat"
	}
	return p.gm.Message.GetType().String()
}

func newManual(t testing.TB, nodes, groups int, conf func(*Config)) *manualCluster {
	return newSeededManual(t, testutil.Seed(t), nodes, groups, conf)
}

func newSeededManual(t testing.TB, seed uint64, nodes, groups int, conf func(*Config)) *manualCluster {
	// Make crypto/rand deterministic, because etcd/raft draws its election timeouts from it.
	var key [32]byte
	binary.LittleEndian.PutUint64(key[:], seed)
	old := crand.Reader
	crand.Reader = rand.NewChaCha8(key)
	t.Cleanup(func() { crand.Reader = old })

	m := &manualCluster{
		t:       t,
		nodes:   map[NodeID]*manualNode{},
		conf:    conf,
		clock:   clock.NewManual(time.Unix(0, 0)),
		leaders: map[GroupID]map[uint64]NodeID{},
	}
	var voters []uint64
	for i := range nodes {
		voters = append(voters, uint64(i+1))
	}
	for g := range groups {
		m.groups = append(m.groups, GroupID(g))
		m.leaders[GroupID(g)] = map[uint64]NodeID{}
	}
	for _, v := range voters {
		m.addNode(NodeID(v), voters...)
	}
	return m
}

// addNode adds a node. Without voters, its replicas are uninitialized and wait for a snapshot.
func (m *manualCluster) addNode(id NodeID, voters ...uint64) {
	n := &manualNode{id: id, log: newMemLog(), sms: map[GroupID]*machine{}, m: m}
	n.log.onWrite = func(desc string) { n.record(desc) }
	for _, g := range m.groups {
		sm := newMachine(g, voters...)
		sm.onCall = n.record
		n.sms[g] = sm
	}
	m.nodes[id] = n
	require.NoError(m.t, n.start())
}

func (n *manualNode) record(s string) { n.m.trace = append(n.m.trace, fmt.Sprintf("%d %s", n.id, s)) }

func (n *manualNode) start() error {
	n.runs++
	cfg := Config{
		NodeID:    n.id,
		Log:       n.log,
		Transport: manualTransport{n},
		Clock:     n.m.clock,
		Logger:    slog.New(slog.DiscardHandler),
		Seed:      n.runs<<32 | uint64(n.id)<<16,
		Hooks:     Hooks{OnFatal: func(_ GroupID, err error) { n.fatalErr = err }},
	}
	if n.m.conf != nil {
		n.m.conf(&cfg)
	}
	h, err := NewHost(cfg)
	if err != nil {
		return err
	}
	for _, g := range n.m.groups {
		if _, err := h.AddGroup(GroupConfig{ID: g, StateMachine: n.sms[g], InDoubt: n.inDoubt}); err != nil {
			return err
		}
	}
	n.host = h
	return nil
}

// crash stops the node and discards its unsynced data. The keep parameter is the number of unsynced
// log batches that survive.
func (n *manualNode) crash(keep int) {
	n.host = nil
	n.log.crash(keep)
	for _, sm := range n.sms {
		sm.crash()
	}
}

func (n *manualNode) group(g GroupID) *Group { return n.host.Group(g) }

type manualTransport struct{ n *manualNode }

func (e manualTransport) Send(to NodeID, msgs []GroupMessage) {
	for _, gm := range msgs {
		e.n.checkSend(gm)
		m := gm.Message
		e.n.record(fmt.Sprintf("g%d send %s%s", gm.Group, describe(m), describeMark(gm)))
		e.n.m.net = append(e.n.m.net,
			packet{from: e.n.id, to: to, gm: GroupMessage{gm.Group, proto.Clone(m).(*raftpb.Message), gm.Quiesce}})
	}
}

// SendHeartbeat queues a heartbeat without tracing it.
func (e manualTransport) SendHeartbeat(to NodeID, hb NodeHeartbeat) {
	e.n.m.net = append(e.n.m.net, packet{from: e.n.id, to: to, beat: &hb})
}

func (e manualTransport) SendSnapshot(to NodeID, g GroupID, m *raftpb.Message, done func(bool)) {
	e.n.checkSend(GroupMessage{Group: g, Message: m})
	m = proto.Clone(m).(*raftpb.Message)
	meta, data := e.n.sms[g].encode()
	m.Snapshot = &raftpb.Snapshot{Metadata: meta, Data: data}
	e.n.record(fmt.Sprintf("g%d send %s", g, describe(m)))
	e.n.m.net = append(e.n.m.net, packet{from: e.n.id, to: to, gm: GroupMessage{Group: g, Message: m}, done: done})
}

func describeMark(gm GroupMessage) string {
	if gm.Quiesce == 0 {
		return ""
	}
	return fmt.Sprintf(" quiesce %d", gm.Quiesce)
}

func describe(m *raftpb.Message) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%v->%d term %d", m.GetType(), m.GetTo(), m.GetTerm())
	if n := len(m.GetEntries()); n > 0 {
		fmt.Fprintf(&b, " entries [%d,%d]", m.GetEntries()[0].GetIndex(), m.GetEntries()[n-1].GetIndex())
	} else if m.GetIndex() > 0 {
		fmt.Fprintf(&b, " index %d", m.GetIndex())
	}
	if m.GetCommit() > 0 {
		fmt.Fprintf(&b, " commit %d", m.GetCommit())
	}
	if m.GetReject() {
		b.WriteString(" reject")
	}
	if s := m.GetSnapshot(); s != nil {
		fmt.Fprintf(&b, " snapshot %d", s.GetMetadata().GetIndex())
	}
	return b.String()
}

// checkSend checks the invariant that one-sided reads rely on: before a node sends a message, it
// must publish the message's term in its control record and stop serving reads in older terms.
func (n *manualNode) checkSend(gm GroupMessage) {
	sm := n.sms[gm.Group]
	m := gm.Message
	if m.GetType() == raftpb.MsgPreVote || m.GetType() == raftpb.MsgPreVoteResp {
		return // pre-votes carry a term that is not adopted yet
	}
	if m.GetTerm() > sm.term {
		n.m.violationf("node %d group %d sends %s but publishes term %d", n.id, gm.Group, describe(m), sm.term)
	}
	if sm.serving != 0 && m.GetTerm() > sm.serving {
		n.m.violationf("node %d group %d sends %s but serves term %d", n.id, gm.Group, describe(m), sm.serving)
	}
	leads := m.GetType() == raftpb.MsgApp || m.GetType() == raftpb.MsgHeartbeat || m.GetType() == raftpb.MsgSnap
	// A leader may reject a delayed vote request from its own term.
	refuses := m.GetType() == raftpb.MsgVoteResp && m.GetReject() && m.GetTerm() == sm.serving
	if !leads && !refuses && sm.serving != 0 && m.GetType() != raftpb.MsgTimeoutNow &&
		m.GetType() != raftpb.MsgAppResp && m.GetTerm() >= sm.serving {
		n.m.violationf("node %d group %d sends %s while it serves term %d", n.id, gm.Group, describe(m), sm.serving)
	}
	// An acknowledged term, vote or entry must be durable.
	d := n.log.durable[gm.Group]
	if d == nil {
		d = &memGroupLog{}
	}
	switch m.GetType() {
	case raftpb.MsgAppResp:
		if !m.GetReject() && (m.GetIndex() > d.last() || m.GetTerm() > d.hard.GetTerm()) {
			n.m.violationf("node %d group %d sends %s but its disk ends at %d in term %d",
				n.id, gm.Group, describe(m), d.last(), d.hard.GetTerm())
		}
	case raftpb.MsgVoteResp:
		// A vote must be durable before it is sent, unless a later term is durable. A later term
		// also prevents the node from voting twice in the message's term.
		later := d.hard.GetTerm() > m.GetTerm()
		if !m.GetReject() && !later && (d.hard.GetTerm() != m.GetTerm() || d.hard.GetVote() != m.GetTo()) {
			n.m.violationf("node %d group %d sends %s but its disk has term %d vote %d",
				n.id, gm.Group, describe(m), d.hard.GetTerm(), d.hard.GetVote())
		}
	}
	if leads {
		terms := n.m.leaders[gm.Group]
		if was, ok := terms[m.GetTerm()]; ok && was != n.id {
			n.m.violationf("group %d: nodes %d and %d both lead term %d", gm.Group, was, n.id, m.GetTerm())
		}
		terms[m.GetTerm()] = n.id
	}
}

func (m *manualCluster) violationf(format string, args ...any) {
	m.violations = append(m.violations, fmt.Sprintf(format, args...))
}

// These methods each run one step and report whether there was work.
func (n *manualNode) write() bool        { return n.host != nil && n.host.writer.step() }
func (n *manualNode) apply() bool        { return n.host != nil && n.host.applyStep(false) }
func (n *manualNode) truncate() bool     { return n.host != nil && n.host.truncateStep(false) }
func (n *manualNode) sendDeferred() bool { return n.host != nil && n.host.Steps().SendDeferred() }
func (n *manualNode) work() bool         { return n.host != nil && n.host.workStep(false) }

// deliver delivers the i-th in-flight packet.
func (m *manualCluster) deliver(i int) {
	p := m.net[i]
	m.net = slices.Delete(m.net, i, i+1)
	to, from := m.nodes[p.to], m.nodes[p.from]
	ok := to != nil && to.host != nil && (m.cut == nil || !m.cut(p))
	switch {
	case !ok:
	case p.beat != nil:
		to.host.Heartbeat(p.from, *p.beat)
	default:
		to.host.Step([]GroupMessage{p.gm})
	}
	if p.done != nil && from.host != nil {
		p.done(ok)
	}
}

func (m *manualCluster) drop(i int) {
	p := m.net[i]
	m.net = slices.Delete(m.net, i, i+1)
	if from := m.nodes[p.from]; p.done != nil && from.host != nil {
		p.done(false)
	}
}

func (m *manualCluster) ids() []NodeID {
	var ids []NodeID
	for id := range m.nodes {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// settle runs the cluster until it is idle, without ticking.
func (m *manualCluster) settle() {
	for range 10000 {
		busy := false
		for len(m.net) > 0 {
			busy = true
			m.deliver(0)
		}
		for _, id := range m.ids() {
			n := m.nodes[id]
			for n.work() || n.write() || n.apply() || n.truncate() || n.sendDeferred() {
				busy = true
			}
		}
		if !busy {
			return
		}
	}
	m.t.Fatal("the cluster did not become idle")
}

func (m *manualCluster) tick(id NodeID) {
	if n := m.nodes[id]; n.host != nil {
		n.host.tick()
	}
}

// propose submits a proposal without waiting for its result.
func (n *manualNode) propose(g GroupID, data string) *Proposal {
	gr := n.group(g)
	w := gr.newProposal([]byte(data))
	if !gr.inbox.addProposal(w, n.host.cfg.MaxUncommittedBytes) {
		w.complete(outcome{err: ErrOverloaded})
	}
	gr.kick()
	return w
}

func (n *manualNode) proposeConf(g GroupID, cc *raftpb.ConfChangeV2) *Proposal {
	gr := n.group(g)
	w, err := gr.newConfProposal(cc)
	require.NoError(n.m.t, err)
	gr.inbox.addProposal(w, n.host.cfg.MaxUncommittedBytes)
	gr.kick()
	return w
}

func (n *manualNode) read(g GroupID) *read {
	gr := n.group(g)
	r := &read{done: make(chan outcome, 1)}
	gr.inbox.addRead(r)
	gr.kick()
	return r
}

func (n *manualNode) transfer(g GroupID, to NodeID) *transfer {
	gr := n.group(g)
	t := &transfer{to: to, done: make(chan error, 1)}
	gr.inbox.addTransfer(t)
	gr.kick()
	return t
}

// ticks ticks each node n times and runs the cluster until it is idle after every tick.
func (m *manualCluster) ticks(n int) {
	for range n {
		for _, id := range m.ids() {
			m.tick(id)
			m.settle()
		}
	}
}

// elect makes a node lead a group.
func (m *manualCluster) elect(id NodeID, g GroupID) {
	m.nodes[id].group(g).Campaign()
	m.settle()
	require.True(m.t, m.nodes[id].group(g).Status().Leading, "node %d leads group %d", id, g)
}

func (m *manualCluster) applied(id NodeID) uint64 { return m.nodes[id].group(0).Status().Applied }
