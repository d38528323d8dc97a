package raft

import (
	"flag"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

var (
	simSeed  = flag.Uint64("raft.seed", 0, "run TestSim with only this seed")
	simSeeds = flag.Int("raft.seeds", 60, "number of seeds for TestSim; -short runs a fifth of them")
)

// TestSim runs seeded simulations with crashes, unreliable messages, partitions, snapshots, and
// membership and leader changes, checking invariants after every step. Once the faults stop, the
// cluster must make progress and converge.
func TestSim(t *testing.T) {
	if *simSeed != 0 {
		runSim(t, *simSeed)
		return
	}
	seeds := *simSeeds
	if testing.Short() {
		seeds /= 5
	}
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprintf("seed=%d", seed+1), func(t *testing.T) { runSim(t, seed+1) })
	}
}

// The same seed must produce the same trace.
func TestSimReplays(t *testing.T) {
	require.Equal(t, runSim(t, 7), runSim(t, 7))
}

const (
	simSteps  = 2500
	simGroups = 2
)

type sim struct {
	t   *testing.T
	rnd *rand.Rand
	m   *manualCluster
	sum interface{ Write([]byte) (int, error) }

	cut      map[[2]NodeID]bool
	pending  []simProposal
	reading  []simRead
	entries  map[GroupID]map[uint64]machineEntry // entries applied by any replica
	acked    map[GroupID][]machineEntry
	maxAcked map[GroupID]uint64
	removed  map[GroupID]map[uint64]bool // members that were removed
	faulty   bool
	n        int
	answered int
	served   int
}

type simProposal struct {
	node NodeID
	g    GroupID
	data string
	w    *Proposal
}

type simRead struct {
	node NodeID
	g    GroupID
	from uint64 // highest acknowledged index when the read started
	r    *read
}

func runSim(t *testing.T, seed uint64) uint64 {
	hash := fnv.New64a()
	s := &sim{
		t: t, rnd: rand.New(rand.NewPCG(seed, 1)), sum: hash,
		cut: map[[2]NodeID]bool{}, entries: map[GroupID]map[uint64]machineEntry{}, acked: map[GroupID][]machineEntry{},
		maxAcked: map[GroupID]uint64{}, removed: map[GroupID]map[uint64]bool{},
	}
	voters := 3
	if seed%3 == 0 {
		voters = 5
	}
	s.m = newSeededManual(t, seed, voters, simGroups, func(c *Config) {
		c.LogRetainEntries = 5
		c.ElectionTicks = 5
		c.MaxUncommittedBytes = 400
		c.MaxApplyingBytes = 200
		c.MaxMessageBytes = 150
		c.MaxInflightBytes = 600
		if seed%2 == 0 {
			c.CommitDelay = 1 // any positive value works, because the simulator fires the timer
		}
		if seed%5 > 0 {
			c.QuiesceTicks = int(seed % 3)
		}
	})
	s.m.addNode(NodeID(voters + 1))
	s.m.addNode(NodeID(voters + 2))
	for _, g := range s.m.groups {
		s.entries[g] = map[uint64]machineEntry{}
		s.removed[g] = map[uint64]bool{}
		for _, n := range s.m.nodes {
			n.sms[g].applied = func(e machineEntry) { s.onApplied(n.id, g, e) }
		}
	}
	defer func() {
		if t.Failed() {
			t.Logf("replay: go test ./raft -run 'TestSim$' -raft.seed=%d", seed)
		}
	}()
	for i := range simSteps {
		// Alternate faulty and healthy phases so that the cluster makes progress.
		if s.faulty = i/200%2 == 1; !s.faulty && i%200 == 0 {
			s.stabilize()
		}
		s.step()
		s.check()
	}
	s.heal()
	s.checkQuiesces()
	s.report()
	return hash.Sum64()
}

// onApplied checks that all replicas apply the same entry at each index.
func (s *sim) onApplied(n NodeID, g GroupID, e machineEntry) {
	if was, ok := s.entries[g][e.Index]; ok && was != e {
		s.m.violationf("group %d: node %d applies %v, another applied %v", g, n, e, was)
	}
	s.entries[g][e.Index] = e
}

func (s *sim) node() *manualNode {
	ids := s.m.ids()
	return s.m.nodes[ids[s.rnd.IntN(len(ids))]]
}

func (s *sim) group() GroupID { return s.m.groups[s.rnd.IntN(len(s.m.groups))] }

func (s *sim) step() {
	n, g := s.node(), s.group()
	s.m.clock.Advance(time.Duration(s.rnd.IntN(100)) * time.Microsecond)
	limit := 1000
	if !s.faulty {
		limit = 965
	}
	switch r := s.rnd.IntN(limit); {
	case r < 450:
		s.deliverSome()
	case r < 620:
		n.write()
	case r < 740:
		n.apply()
	case r < 780:
		s.m.tick(n.id)
	case r < 800:
		n.work()
	case r < 815:
		n.truncate()
	case r < 830:
		n.sendDeferred()
	case r < 910:
		s.propose(n, g)
	case r < 930:
		if n.host != nil {
			s.reading = append(s.reading, simRead{n.id, g, s.maxAcked[g], n.read(g)})
		}
	case r < 940:
		n.sms[g].flush()
	case r < 950:
		if n.host != nil {
			n.transfer(g, s.node().id)
		}
	case r < 965:
		s.changeConf(g)
	case r < 975:
		s.crash(n)
	case r < 985:
		s.restart(n)
	case r < 992:
		s.cut[[2]NodeID{n.id, s.node().id}] = true
	case r < 994:
		for _, o := range s.m.ids() {
			s.cut[[2]NodeID{n.id, o}], s.cut[[2]NodeID{o, n.id}] = true, true
		}
	case r < 997:
		clear(s.cut)
	default:
		if n.host != nil {
			n.host.ReportUnreachable(s.node().id)
		}
	}
}

// stabilize clears all faults and allows time for an election.
func (s *sim) stabilize() {
	clear(s.cut)
	for _, id := range s.m.ids() {
		s.restart(s.m.nodes[id])
	}
	for range 12 {
		for _, id := range s.m.ids() {
			s.m.tick(id)
		}
		s.m.settle()
		s.check()
	}
}

func (s *sim) deliverSome() {
	for range 1 + s.rnd.IntN(4) {
		if len(s.m.net) == 0 {
			return
		}
		i := 0
		if s.rnd.IntN(5) == 0 {
			i = s.rnd.IntN(len(s.m.net)) // pick a random packet to simulate reordering
		}
		p := s.m.net[i]
		switch r := s.rnd.IntN(100); {
		case s.cut[[2]NodeID{p.from, p.to}] || (s.faulty && r < 3):
			s.m.drop(i)
		case s.faulty && r < 6 && p.done == nil:
			s.m.net = append(s.m.net, p)
			s.m.deliver(i)
		default:
			s.m.deliver(i)
		}
	}
}

func (s *sim) propose(n *manualNode, g GroupID) {
	if n.host == nil {
		return
	}
	// Send most proposals to the leader so that they can succeed.
	if !n.group(g).Status().Leading && s.rnd.IntN(10) > 0 {
		if o := s.leader(g); o != nil {
			n = o
		}
	}
	s.n++
	data := fmt.Sprintf("p%d", s.n)
	s.pending = append(s.pending, simProposal{n.id, g, data, n.propose(g, data)})
}

func (s *sim) leader(g GroupID) *manualNode {
	for _, id := range s.m.ids() {
		if n := s.m.nodes[id]; n.host != nil && n.group(g).Status().Leading {
			return n
		}
	}
	return nil
}

func (s *sim) changeConf(g GroupID) {
	n := s.leader(g)
	if n == nil {
		return
	}
	conf := n.group(g).Status().Conf
	var cc raftpb.ConfChangeV2
	add := func(t raftpb.ConfChangeType, id uint64) {
		cc.Changes = append(cc.Changes, &raftpb.ConfChangeSingle{Type: t.Enum(), NodeId: &id})
	}
	id := uint64(s.node().id)
	if s.removed[g][id] {
		return
	}
	voter := slices.Contains(conf.GetVoters(), id)
	switch {
	case slices.Contains(conf.GetLearners(), id):
		add(raftpb.ConfChangeAddNode, id)
		if s.rnd.IntN(2) == 0 && len(conf.GetVoters()) > 2 {
			other := conf.GetVoters()[s.rnd.IntN(len(conf.GetVoters()))]
			add(raftpb.ConfChangeAddLearnerNode, other) // two changes require a joint configuration
		}
	case voter && len(conf.GetVoters()) > 2 && s.rnd.IntN(4) == 0:
		add(raftpb.ConfChangeRemoveNode, id)
		s.removed[g][id] = true
	case voter && len(conf.GetVoters()) > 2:
		add(raftpb.ConfChangeAddLearnerNode, id)
	case !voter:
		add(raftpb.ConfChangeAddLearnerNode, id)
	}
	if len(cc.Changes) > 0 {
		n.proposeConf(g, &cc)
	}
}

func (s *sim) crash(n *manualNode) {
	if n.host == nil {
		return
	}
	n.crash(s.rnd.IntN(3))
	s.pending = slices.DeleteFunc(s.pending, func(p simProposal) bool { return p.node == n.id })
	s.reading = slices.DeleteFunc(s.reading, func(r simRead) bool { return r.node == n.id })
	for i := len(s.m.net) - 1; i >= 0; i-- {
		if s.m.net[i].done != nil && s.m.net[i].from == n.id {
			s.m.net = slices.Delete(s.m.net, i, i+1) // the crash aborts the snapshot stream
		}
	}
}

func (s *sim) restart(n *manualNode) {
	if n.host == nil {
		require.NoError(s.t, n.start())
	}
}

// check verifies the invariants that must hold after every step.
func (s *sim) check() {
	s.collect()
	for _, g := range s.m.groups {
		for _, id := range s.m.ids() {
			s.checkConfirmedRead(s.m.nodes[id], g)
		}
	}
	for _, id := range s.m.ids() {
		require.NoError(s.t, s.m.nodes[id].fatalErr, "node %d", id)
	}
	if len(s.m.violations) > 0 {
		tail := s.m.trace[max(0, len(s.m.trace)-60):]
		s.t.Fatalf("%s\nlast events:\n%s", strings.Join(s.m.violations, "\n"), strings.Join(tail, "\n"))
	}
	if len(s.m.trace) > 400 {
		for _, l := range s.m.trace[:300] {
			_, _ = s.sum.Write([]byte(l))
		}
		s.m.trace = slices.Clone(s.m.trace[300:])
	}
}

// collect validates the completed proposals and reads.
func (s *sim) collect() {
	s.pending = slices.DeleteFunc(s.pending, func(p simProposal) bool {
		select {
		case o := <-p.w.done:
			if o.err != nil {
				return true
			}
			s.answered++
			e := s.entries[p.g][o.index]
			if e.Data != p.data || e.Term != p.w.term || o.value != fmt.Sprintf("%s@%d", p.data, o.index) {
				s.m.violationf("group %d: %q, proposed in term %d, was completed by %v (%v)", p.g, p.data, p.w.term, e, o.value)
			}
			s.acked[p.g] = append(s.acked[p.g], e)
			s.maxAcked[p.g] = max(s.maxAcked[p.g], o.index)
			return true
		default:
			return false
		}
	})
	s.reading = slices.DeleteFunc(s.reading, func(r simRead) bool {
		select {
		case o := <-r.r.done:
			if o.err == nil {
				s.served++
				if o.index < r.from {
					s.m.violationf("group %d: a read at node %d got index %d, but %d was acknowledged before it began",
						r.g, r.node, o.index, r.from)
				}
				if have := s.m.nodes[r.node].sms[r.g].live.Index; have < o.index {
					s.m.violationf("group %d: a read at node %d got index %d, but the state is at %d", r.g, r.node, o.index, have)
				}
			}
			return true
		default:
			return false
		}
	})
}

// checkConfirmedRead models an instantaneous one-sided read. If a leader serves reads in term T and
// a quorum of control records shows no higher term, the leader's state must include every
// acknowledged write.
func (s *sim) checkConfirmedRead(l *manualNode, g GroupID) {
	if l.host == nil || l.sms[g].serving == 0 {
		return
	}
	sm := l.sms[g]
	if sm.term > sm.serving || sm.configID != sm.live.ConfigID {
		return
	}
	confirms := func(voters []uint64) bool {
		n := 0
		for _, v := range voters {
			if o := s.m.nodes[NodeID(v)]; o.host != nil && o.sms[g].term <= sm.serving {
				n++
			}
		}
		return 2*n > len(voters)
	}
	conf := sm.live.Conf
	if !confirms(conf.GetVoters()) || (len(conf.GetVotersOutgoing()) > 0 && !confirms(conf.GetVotersOutgoing())) {
		return
	}
	if sm.live.Index < s.maxAcked[g] {
		s.m.violationf("group %d: node %d is the confirmed leader of term %d, but applied only %d of %d acknowledged entries",
			g, l.id, sm.serving, sm.live.Index, s.maxAcked[g])
	}
}

// heal clears all faults and checks for progress and convergence.
func (s *sim) heal() {
	clear(s.cut)
	for _, id := range s.m.ids() {
		s.restart(s.m.nodes[id])
	}
	for _, g := range s.m.groups {
		done := false
		for round := 0; !done; round++ {
			if round > 400 {
				s.t.Fatalf("group %d makes no progress after all faults ended", g)
			}
			for _, id := range s.m.ids() {
				s.m.tick(id)
			}
			s.m.settle()
			s.check()
			if l := s.leader(g); l != nil {
				w := l.propose(g, "last")
				s.m.settle()
				select {
				case o := <-w.done:
					done = o.err == nil
				default:
				}
			}
		}
	}
	for range 60 {
		for _, id := range s.m.ids() {
			s.m.tick(id)
		}
		s.m.settle()
		s.check()
	}
	for _, g := range s.m.groups {
		s.checkAgreement(g)
	}
}

// checkQuiesces checks that idle groups quiesce on all members. It disconnects removed replicas,
// which could campaign forever; in production the server deletes them.
func (s *sim) checkQuiesces() {
	members := map[GroupID][]uint64{}
	for _, g := range s.m.groups {
		conf := s.leader(g).group(g).Status().Conf
		members[g] = slices.Concat(conf.GetVoters(), conf.GetLearners())
	}
	s.m.cut = func(p packet) bool {
		return p.beat == nil && !slices.Contains(members[p.gm.Group], uint64(p.from))
	}
	for range 20 {
		for _, id := range s.m.ids() {
			s.m.tick(id)
		}
		s.m.settle()
		s.check()
	}
	for _, g := range s.m.groups {
		lead := s.leader(g)
		if lead.host.cfg.QuiesceTicks == 0 {
			continue
		}
		for _, id := range members[g] {
			st := s.m.nodes[NodeID(id)].group(g).Status()
			require.True(s.t, st.Quiesced, "group %d node %d: %+v", g, id, st)
			require.Equal(s.t, lead.id, st.Leader, "group %d node %d", g, id)
		}
	}
}

func (s *sim) checkAgreement(g GroupID) {
	lead := s.leader(g)
	require.NotNil(s.t, lead)
	want := lead.sms[g].entries()
	conf := lead.group(g).Status().Conf
	for _, id := range slices.Concat(conf.GetVoters(), conf.GetLearners()) {
		require.Equal(s.t, want, s.m.nodes[NodeID(id)].sms[g].entries(), "group %d node %d", g, id)
	}
	at := map[uint64]machineEntry{}
	for _, e := range want {
		at[e.Index] = e
	}
	for _, e := range s.acked[g] {
		require.Equal(s.t, e, at[e.Index], "group %d lost an acknowledged write", g)
	}
}

// report logs statistics and checks that some proposals succeeded.
func (s *sim) report() {
	var snaps, terms, cuts, wakes uint64
	for _, id := range s.m.ids() {
		st := s.m.nodes[id].host.Stats() // counted since the node's last restart
		snaps += st.SnapshotsInstalled
		terms += st.LeaderStarts
		cuts += st.Truncations
		wakes += st.Wakes
	}
	s.t.Logf("proposals %d, acknowledged %d, reads %d, leaders %d; since the last restart: "+
		"snapshots %d, elections won %d, truncations %d, wakes %d; removed %v",
		s.n, s.answered, s.served, len(s.m.leaders[0]), snaps, terms, cuts, wakes, s.removed)
	require.NotZero(s.t, s.answered)
}
