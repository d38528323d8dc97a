package sim

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing/synctest"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/layout"
)

// delayApply stops n from applying entries for a few hundred steps.
func (s *sim) delayApply(n *node) {
	s.recordFault("delayed apply", "node %d", n.id)
	n.applyAfter = s.steps + 100 + s.rnd.IntN(600)
}

// laggard is a node that a scenario has cut off so that it falls behind its peers.
type laggard struct {
	n       *node
	shard   raft.GroupID // shard that the node still believes it leads, or 0
	fresh   string       // a key that the node has never stored; used only if shard is 0
	release func()       // resumes suspended READs; nil if there are none
}

// stepScenario starts a scenario that makes a node fall behind, or advances the current one.
func (s *sim) stepScenario() {
	switch n := s.victim(); {
	case s.laggard != nil:
		s.recoverLaggard()
	case n.boot == nil || n.frozen:
	case s.opt.grows && s.chance(2):
		s.grow(n)
	case s.opt.moves && s.ledBy(n) != 0 && s.chance(3):
		s.staleQuorum(n)
	case s.opt.moves && s.ledBy(n) != 0 && s.chance(3):
		s.recreateReplica(n)
	case s.ledBy(n) != 0 && s.chance(2):
		s.fastElection(n)
	case s.ledBy(n) != 0:
		s.staleLeader(n)
	default:
		s.lagFollower(n)
	}
}

// lagFollower cuts off a follower, in preparation for catchUp.
func (s *sim) lagFollower(n *node) {
	s.recordFault("lagging follower", "node %d", n.id)
	s.fresh++
	s.laggard = &laggard{n: n, fresh: fmt.Sprintf("fresh-%d", s.fresh)}
	s.readFrom(n, s.laggard.fresh) // lets clients cache the layout of the node's index
	s.cutInbound(n)
}

// readFrom makes each idle client read the key from n with stale consistency. Meanwhile, the
// client cannot reach the memory of any other node. It returns the reads.
func (s *sim) readFrom(n *node, key string) (reads []*history.Op) {
	for a := range s.idleInTurn() {
		for _, o := range s.nodes {
			if o != n {
				a.fabric.Partition(a.host(), o.host())
			}
		}
		read := &history.Op{Kind: history.Get, Key: key, Consistency: "stale"}
		reads = append(reads, read)
		s.call(a, read)
		s.settle()
		for tries := 0; a.busy != nil && tries < 40; tries++ {
			s.finish(a)
			s.advance(time.Duration(1 + s.rnd.IntN(1_000_000)))
			s.settle()
		}
		for _, o := range s.nodes {
			if !s.cuts[[2]int{o.id, a.id}] && !s.cuts[[2]int{a.id, o.id}] {
				a.fabric.Heal(a.host(), o.host())
			}
		}
	}
	return reads
}

// evictDuringRead evicts a new value while a client's READ of its bucket is in flight. It uses new
// keys in order to reach index buckets in which nothing has been evicted yet.
func (s *sim) evictDuringRead() {
	a, ok := pick(s, slices.DeleteFunc(slices.Clone(s.clients), func(a *actor) bool {
		return !a.tears || !a.dialed.Load()
	}))
	if !ok {
		return
	}
	s.scripted = true
	defer func() { s.scripted = false }()
	for range 4 {
		s.finish(a)
		if a.busy != nil || !s.evictOne(a) {
			return
		}
	}
}

// evictOne evicts one value during a read. It returns false if the shard has no working leader.
func (s *sim) evictOne(a *actor) bool {
	shard := raft.GroupID(1 + s.rnd.IntN(s.opt.shards))
	n := s.leader(shard, nil)
	others := s.keysOf(shard)
	if n == nil || len(others) == 0 || !n.serves(shard) {
		return false
	}
	key := ""
	for key == "" || raft.GroupID(s.shardOf(key)) != shard {
		s.fresh++
		key = fmt.Sprintf("fresh-%d", s.fresh)
	}
	s.recordFault("eviction during read", "%s of shard %d on node %d, read by client %d", key, shard, n.id, a.id)
	size := s.opt.sizes[len(s.opt.sizes)-1] // values of equal size evict each other
	if !s.write(n, key, size) {
		return false
	}
	s.call(a, &history.Op{Kind: history.Get, Key: key})
	s.settle()
	s.stepNIC(a, 1+s.rnd.IntN(4))
	release := a.fabric.Suspend(n.host())
	defer release()
	for i := range 4 + s.rnd.IntN(4) {
		if !s.write(n, others[(i+s.fresh)%len(others)], size) {
			return false // stop, because more writes would only add unknown outcomes
		}
	}
	release()
	s.finish(a)
	return true
}

// readWithEachClient has one idle client after another get the key.
func (s *sim) readWithEachClient(key string) {
	for a := range s.idleInTurn() {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.finish(a)
	}
}

// runFor lets d pass, delivers the Raft ticks that are due, and runs the cluster until it is idle.
func (s *sim) runFor(d time.Duration) {
	s.advance(d)
	s.settle()
	s.ticks()
	s.drain()
}

// finish runs the cluster briefly and reports whether the client's operation completed.
func (s *sim) finish(a *actor) bool {
	for range 60 {
		if a.busy == nil {
			return true
		}
		s.advance(time.Duration(1 + s.rnd.IntN(60000)))
		s.settle()
		s.drain()
	}
	return a.busy == nil
}

// catchUp writes a key that the lagging node has never had and forces the node to catch up by
// snapshot. Clients then read the key from that node, and miss it if they still use its old layout.
func (s *sim) catchUp(b *laggard) {
	shard := raft.GroupID(s.shardOf(b.fresh))
	l := s.leader(shard, b.n)
	if l == nil {
		return
	}
	var written uint64 // a log index at which the key exists
	for range 4 {      // write more entries than a truncated log retains
		if !s.write(l, b.fresh, 64) {
			break
		}
		written = l.status(shard).Applied
	}
	s.truncatePeerLogs(b.n)
	s.healNetwork()
	s.tickUntil(4*electionTicks, func() bool {
		l := s.leader(shard, b.n)
		return l == nil || b.n.status(shard).Applied >= l.status(shard).Applied
	})
	s.count("caught up")

	// A stale read may go to any replica, so it must find the key only if all of them have it.
	behind := func(n *node) bool { return n.boot.core.Host().Group(shard) != nil && n.status(shard).Applied < written }
	mustFind := written != 0 && !s.usesTTL(b.fresh) && !slices.ContainsFunc(s.live(), behind)
	for _, read := range s.readFrom(b.n, b.fresh) {
		if mustFind && read.Outcome == history.Absent {
			s.violation("%s missed %s after node %d had caught up", read.Client, b.fresh, b.n.id)
		}
	}
}

// cutInbound blocks all messages from other nodes to n.
func (s *sim) cutInbound(n *node) {
	for _, o := range s.nodes {
		if o != n {
			s.cut(o.id, n.id)
		}
	}
}

// staleLeader transfers leadership away from n and blocks its inbound messages, so that it keeps
// leading in its old term. Some clients lose access to n and write to the new leader.
func (s *sim) staleLeader(n *node) {
	shard := s.ledBy(n)
	to, _ := pick(s, s.nodes)
	if to == n {
		return
	}
	s.recordFault("stale leader", "shard %d of node %d", shard, n.id)
	s.transferLeadership(n, shard, to)
	s.settle()
	s.cutInbound(n)
	for _, a := range s.clients {
		if s.chance(2) {
			s.cut(n.id, a.id)
			s.cut(a.id, n.id)
		}
	}
	if s.chance(3) {
		s.delayApply(to)
	}
	s.slowTime = s.chance(2)
	s.laggard = &laggard{n: n, shard: shard}
}

// recoverLaggard takes one step toward reconnecting the lagging node and restoring its leadership.
// At random, it first lets the node's peers truncate their logs, or keeps a client's READ in flight
// during the whole recovery.
func (s *sim) recoverLaggard() {
	b := s.laggard
	switch l := s.leader(max(b.shard, 1), b.n); {
	case b.n.boot == nil || b.n.frozen:
		s.endScenario()
	case len(s.cuts) > 0 && l != nil:
		switch {
		case b.shard == 0:
			s.catchUp(b)
		case s.chance(2):
			s.suspend(b)
		case s.chance(2):
			s.truncatePeerLogs(b.n)
		}
		s.recordFault("heal network", "")
		s.healNetwork()
	case len(s.cuts) > 0: // the shard has no leader
		if s.chance(4) {
			s.endScenario()
		}
	case b.shard != 0 && l != nil && s.chance(4):
		s.endScenario()
	case b.shard != 0 && l != nil:
		s.transferLeadership(l, b.shard, b.n)
	default:
		s.count("laggard recovered")
		s.endScenario()
	}
}

// endScenario ends the current scenario and resumes any suspended READs.
func (s *sim) endScenario() {
	if s.laggard != nil && s.laggard.release != nil {
		s.laggard.release()
	}
	s.laggard = nil
}

// suspend starts a get and suspends the client's READs from the lagging node at a random point.
func (s *sim) suspend(b *laggard) {
	a, ok := pick(s, s.idle())
	if !ok {
		return
	}
	s.recordFault("READ suspended", "client %d at node %d", a.id, b.n.id)
	s.slowTime = true
	s.call(a, &history.Op{Kind: history.Get, Key: s.keys[s.rnd.IntN(2)]})
	s.settle()
	for range s.rnd.IntN(8) {
		s.advance(time.Duration(1 + s.rnd.IntN(50000)))
		s.settle()
		if a.fabric.Step() {
			s.trace("READ of client %d", a.id)
			s.settle()
		}
	}
	b.release = a.fabric.Suspend(b.n.host())
}

// truncatePeerLogs runs the other nodes until they have truncated the entries that n is missing.
func (s *sim) truncatePeerLogs(n *node) {
	s.recordFault("logs truncated", "node %d", n.id)
	for range 9 {
		for _, o := range s.live() {
			if o == n || o.boot == nil {
				continue
			}
			s.trace("node %d: flush and tick", o.id)
			if err := o.boot.core.Flush(); err != nil && !o.boot.dead.Load() {
				s.violation("node %d: flush: %v", o.id, err)
			}
			// Wait for the background deletion of obsolete files, whose disk I/O may trigger a
			// pending simulated power failure.
			synctest.Wait()
			if !o.boot.dead.Load() {
				o.boot.steps.Tick()
			}
			s.settle()
		}
		s.drain()
	}
}

// runUntil steps nodes and delivers messages, for a bounded number of steps, and reports whether
// the condition became true. Neither time nor READs advance.
func (s *sim) runUntil(until func() bool) bool {
	for range 800 {
		if len(s.res.Violations) > 0 || until() {
			break
		}
		busy := false
		if s.chance(2) {
			busy = s.deliver()
		} else if n, ok := pick(s, s.live()); ok {
			busy = n.work()
		}
		if busy {
			s.settle()
		}
	}
	return until()
}

// fastElection elects a new leader for one of n's shards and completes a write without delivering
// Raft ticks or advancing READs. At random, it either hides both events from n or makes the new
// leader slow to apply entries.
func (s *sim) fastElection(n *node) {
	shard := s.ledBy(n)
	to, _ := pick(s, s.nodes)
	if to == n || to.boot == nil || to.frozen {
		return
	}
	s.recordFault("fast election", "shard %d of node %d", shard, n.id)
	s.healNetwork()
	keys := s.keysOf(shard)
	if len(keys) == 0 {
		return
	}
	key := keys[s.rnd.IntN(len(keys))]
	late := s.chance(2)
	s.slowTime = true
	if late {
		s.delayApply(to)
		s.write(n, key, 64)
	}
	s.transferLeadership(n, shard, to)
	s.settle()
	if !late {
		// Sometimes deliver a few messages before cutting off the old leader, which may need a
		// response from the target to proceed with the transfer.
		if s.chance(3) {
			s.runUntil(func() bool { return s.chance(20) })
		}
		s.cutInbound(n)
	}
	if !s.runUntil(func() bool { return s.leader(shard, n) == to }) {
		return
	}
	if !late {
		s.write(to, key, 64)
	}
	s.laggard = &laggard{n: n, shard: shard}
	for a := range s.idleInTurn() {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.settle()
	}
	if !late && s.chance(2) {
		s.suspendAll(s.laggard)
		s.healNetwork()
		s.transferLeadership(to, shard, n)
		s.settle()
		if s.runUntil(func() bool { return s.leader(shard, to) == n && n.serves(shard) }) {
			s.count("reelected between READs")
		}
		s.endScenario()
	}
}

// hiddenElection changes the leader twice without notifying any client. A new leader stores a value
// while the old one is cut off. Clients start reading that key from the old leader, which is
// reelected while their READs are suspended.
func (s *sim) hiddenElection() {
	shard := raft.GroupID(1 + s.rnd.IntN(s.opt.shards))
	n := s.leader(shard, nil)
	keys := s.keysOf(shard)
	to, _ := pick(s, s.live())
	if n == nil || to == nil || to == n || len(keys) == 0 {
		return
	}
	s.recordFault("hidden election", "shard %d of node %d", shard, n.id)
	s.healNetwork()
	key := keys[s.rnd.IntN(len(keys))]
	for _, a := range s.clients {
		s.finish(a)
	}
	if !n.serves(shard) || !s.write(n, key, 64) {
		return
	}
	s.readWithEachClient(key) // make each client cache the value's location
	s.clientsBlocked = true
	defer func() { s.clientsBlocked = false }()
	defer s.healNetwork()
	term := n.status(shard).Term
	s.transferLeadership(n, shard, to)
	s.settle()
	if !s.runUntil(func() bool { return to.status(shard).Term > term }) {
		return
	}
	s.cutInbound(n) // the target has started its election and no longer needs n
	if !s.runUntil(func() bool { return s.leader(shard, n) == to }) || !s.write(to, key, 64) {
		return
	}
	for a := range s.idleInTurn() {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.settle()
	}
	b := &laggard{n: n}
	s.suspendAll(b)
	defer b.release()
	s.healNetwork()
	s.transferLeadership(to, shard, n)
	s.settle()
	if s.runUntil(func() bool { return s.leader(shard, to) == n && n.serves(shard) }) {
		s.count("hidden reelection")
	}
}

// keysOf returns the workload's keys that belong to shard.
func (s *sim) keysOf(shard raft.GroupID) (list []string) {
	for _, k := range s.keys {
		if raft.GroupID(s.shardOf(k)) == shard {
			list = append(list, k)
		}
	}
	return list
}

// serves reports whether the node leads shard and has applied its whole log.
func (n *node) serves(shard raft.GroupID) bool {
	st := n.status(shard)
	return st.Leading && st.Applied == st.LastIndex
}

// suspendAll suspends every client's READs from the lagging node at a random point.
func (s *sim) suspendAll(b *laggard) {
	var releases []func()
	for _, a := range s.clients {
		for moves, tries := s.rnd.IntN(4), 0; moves > 0 && tries < 12; tries++ {
			s.advance(time.Duration(1 + s.rnd.IntN(20000)))
			s.settle()
			if a.fabric.Step() {
				moves--
				s.trace("READ of client %d", a.id)
				s.settle()
			}
		}
		releases = append(releases, a.fabric.Suspend(b.n.host()))
	}
	b.release = func() {
		for _, r := range releases {
			r()
		}
	}
}

const (
	// directWriter and directHost are the process IDs that sim.write uses in the history and on the
	// simulated network, respectively.
	directWriter = 900
	directHost   = 99
)

// write sends a Put RPC directly to n and waits for the response without advancing time. It reports
// whether the write was acknowledged.
func (s *sim) write(n *node, key string, size int) bool {
	s.logicalTime++
	s.values++
	op := &history.Op{
		ID:        uint64(len(s.ops) + 1),
		Process:   directWriter,
		Client:    "direct",
		Transport: "grpc",
		Kind:      history.Put,
		Key:       key,
		Shard:     s.shardOf(key),
		Value:     s.values,
		Size:      size,
		Call:      s.logicalTime,
		Outcome:   history.Unknown,
	}
	s.trace("put(%s) value %d at node %d", key, op.Value, n.id)
	req := &kvdv1.PutRequest{NamespaceId: 1, Key: []byte(key), Value: payload(op.Value, op.Size)}
	if op.Composed() {
		req.Value = worker.Value(op.Value, op.Size)
		req.Attributes = layout.Attributes{Metadata: worker.ComposedMetadata(op)}.Encode()
	}
	if s.run.Writable {
		req.NamespaceId = writableID
		req.Key = layout.WriteBackKey(writableID, req.Key)
	}
	var answer atomic.Pointer[kvdv1.WriteResponse]
	var over atomic.Bool
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		if r, err := kvdv1.NewKVClient(wire{s: s, from: directHost, to: n.id}).Put(ctx, req); err == nil {
			answer.Store(r)
		}
		over.Store(true)
	}()
	s.settle()
	s.runUntil(over.Load)
	s.logicalTime++
	op.Return = s.logicalTime
	if r := answer.Load(); r != nil && r.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		op.Outcome = history.OK
		op.Version = r.GetVersion()
	}
	s.ops = append(s.ops, op)
	s.count("direct put " + string(op.Outcome))
	s.trace("put(%s) value %d -> %s version %d", key, op.Value, op.Outcome, op.Version)
	return op.Outcome == history.OK
}

// maxDisconnectDelay bounds how long a client with mapped memory takes to notice that a node died.
const maxDisconnectDelay = 200 * time.Millisecond

// hiddenRestart restarts all nodes and overwrites a value while one client receives no messages.
// That client still maps the shared memory of the dead processes, so it sees stale data on which
// all nodes appear to agree.
func (s *sim) hiddenRestart() {
	a, ok := pick(s, s.idle())
	key := s.keys[s.rnd.IntN(len(s.keys))]
	shard := raft.GroupID(s.shardOf(key))
	if !ok {
		return
	}
	s.call(a, &history.Op{Kind: history.Get, Key: key}) // makes the client cache the shard's route
	if !s.finish(a) {
		return
	}
	s.recordFault("hidden restart", "client %d reads %s", a.id, key)
	s.healNetwork()
	s.blockedClient, s.scripted = a, true
	defer func() { s.blockedClient, s.scripted = nil, false }()
	for _, n := range s.nodes {
		if n.boot != nil {
			n.crash(false)
		}
	}
	s.settle()
	for _, n := range s.nodes {
		n.start()
		s.settle()
	}
	var l *node
	for range 300 {
		l = s.leader(shard, nil)
		if (l != nil && l.serves(shard)) || len(s.res.Violations) > 0 {
			break
		}
		s.runFor(time.Duration(1 + s.rnd.IntN(500_000)))
	}
	if l == nil || a.busy != nil || !s.write(l, key, 64) {
		return
	}
	s.count("hidden overwrite")
	s.call(a, &history.Op{Kind: history.Get, Key: key})
	s.finish(a)
}
