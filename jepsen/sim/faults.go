package sim

import (
	"context"
	"fmt"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/storage/layout"
)

// faults runs the first phase of the simulation, in which periods with and without faults alternate
// at random.
func (s *sim) faults() {
	s.settle()
	for i := range s.run.Steps {
		if len(s.res.Violations) > 0 {
			return
		}
		if i%periodSteps == 0 {
			s.faulty = i > 0 && s.chance(2)
			if !s.faulty {
				s.repair()
			}
			if s.run.Writable {
				s.bucket.blocked = s.chance(2)
			}
			s.slowTime = s.faulty && s.chance(3)
		}
		if s.step() {
			s.settle()
		}
	}
}

// periodSteps is the number of simulator steps for which fault injection stays on or off.
const periodSteps = 1500

// step takes one random step and reports whether it may have changed anything.
func (s *sim) step() bool {
	switch r := s.rnd.IntN(1000); {
	case r < 8 && s.run.ValueLog:
		if n, ok := pick(s, s.live()); ok {
			s.collectGarbage(n)
		}
	case r < 20 && s.run.Writable:
		n, _ := pick(s, s.nodes)
		t, _ := pick(s, writableTasks)
		s.startTask(n, t)
	case r < 8 && s.run.Coordinate:
		n, _ := pick(s, s.nodes)
		s.startTask(n, expireLeasesTask)
	case r < 380:
		return s.deliver()
	case r < 640:
		n, ok := pick(s, s.live())
		return ok && n.work()
	case r < 890:
		return s.read()
	case r < 940:
		s.advance(s.timeStep())
		s.settle()
		s.ticks()
	case r < 950 && s.run.Large:
		if n, ok := pick(s, s.live()); ok {
			s.startTask(n, sweepChunksTask)
		}
	case r >= 980 && r < 986 && s.opt.moves:
		s.placement()
	case r < 986:
		a, ok := pick(s, s.idle())
		if !ok {
			return false
		}
		s.call(a, s.operation())
	case r < 988 && s.opt.hiddenElections && !s.faulty:
		s.hiddenElection()
	case r < 988 && s.opt.arenaBytes < 1<<20 && !s.faulty:
		s.evictDuringRead()
	case r < 989 && s.opt.mapped:
		s.hiddenRestart()
	case r < 992:
		s.maintain()
	case r < 997 && s.faulty:
		s.stepScenario()
	case s.faulty:
		s.fault()
	}
	return true
}

// timeStep returns a random duration by which to advance time. Nanosecond granularity keeps the
// simulator from waking at the same instant as a client timer.
func (s *sim) timeStep() time.Duration {
	limit := 30 * time.Millisecond
	switch r := s.rnd.IntN(100); {
	case s.slowTime:
		limit = 40 * time.Microsecond
	case r < 60:
		limit = 200 * time.Microsecond
	case r < 96:
		limit = 2 * time.Millisecond
	}
	return 1 + time.Duration(s.rnd.Int64N(int64(limit)))
}

func (s *sim) operation() *history.Op {
	if s.run.Writable && s.chance(5) { // nothing replaces it, so checkDurable follows it until its upload
		return &history.Op{Kind: history.Put, Key: s.freshKey()}
	}
	if s.run.Coordinate {
		return s.coordinationOperation()
	}
	if s.run.Batches {
		return s.batchOperation()
	}
	if s.run.Compose {
		return s.composedOperation()
	}
	op := &history.Op{Key: s.keys[s.rnd.IntN(len(s.keys))]}
	if s.chance(2) {
		op.Key = s.keys[s.rnd.IntN(2)] // two hot keys create contention
	}
	switch r := s.rnd.IntN(100); {
	case r < 45:
		op.Kind = history.Get
	case r < 55:
		op.Kind, op.Consistency = history.Get, "stale"
	case r < 78:
		op.Kind = history.Put
	case r < 84:
		op.Kind = history.Add
	case r < 90:
		op.Kind = history.Swap
	case r < 97:
		op.Kind = history.Del
	default:
		op.Kind = history.Drop
	}
	return op
}

// maintain runs one periodic background task on a random node.
func (s *sim) maintain() {
	n, ok := pick(s, s.live())
	if !ok {
		return
	}
	what := s.rnd.IntN(4)
	if s.opt.ttl && !s.chance(4) {
		what = 3
	}
	switch what {
	case 0, 1:
		s.trace("node %d: flush", n.id)
		if err := n.boot.core.Flush(); err != nil && !n.boot.dead.Load() {
			s.violation("node %d: flush: %v", n.id, err)
		}
	case 2:
		s.trace("node %d: reclaim memory", n.id)
		n.boot.core.Tick()
	case 3:
		s.trace("node %d: expire keys", n.id)
		b := n.boot
		go b.core.Expire(b.ctx)
	}
}

// fault injects or removes one random fault.
func (s *sim) fault() {
	n := s.victim()
	switch r := s.rnd.IntN(100); {
	case n.boot == nil:
		if r < 60 {
			s.recordFault("restart", "node %d", n.id)
			n.start()
		}
	case r < 12:
		keep := s.chance(3)
		s.recordFault("crash", "node %d, keep unsynced data: %v", n.id, keep)
		n.crash(keep)
	case r < 24:
		in := 1 + s.rnd.IntN(12)
		keep := s.chance(4)
		s.recordFault("power failure scheduled", "node %d, in %d disk operations", n.id, in)
		n.boot.disk.failIn(in, keep)
	case r < 26:
		s.recordFault("crash all", "")
		for _, n := range s.nodes {
			if n.boot != nil {
				n.crash(false)
			}
		}
	case r < 42 && !n.frozen:
		s.recordFault("pause", "node %d", n.id)
		s.freeze(n, true)
	case n.frozen && r < 70:
		s.recordFault("resume", "node %d", n.id)
		s.freeze(n, false)
	case r < 52:
		s.isolate(n)
	case r < 60:
		a, b := s.process(), s.process()
		s.recordFault("cut one way", "%d -> %d", a, b)
		s.cut(a, b)
	case r < 78:
		s.recordFault("heal network", "")
		s.healNetwork()
	case r < 90:
		s.transfer(n)
	case r < 94:
		s.delayApply(n)
	case r < 97:
		if s.opt.ttl || s.run.Coordinate { // real nodes time leases by a monotonic clock
			return
		}
		s.recordFault("clock jump", "node %d", n.id)
		n.clock.Advance(time.Duration(s.rnd.IntN(5000)) * time.Millisecond)
	default:
		a, _ := pick(s, s.clients)
		s.recordFault("connection lost", "client %d, node %d", a.id, n.id)
		a.fabric.Lose(a.host(), n.host())
	}
}

// victim picks the target of a fault, preferring leaders.
func (s *sim) victim() *node {
	n, _ := pick(s, s.nodes)
	if s.chance(3) {
		return n
	}
	shard := raft.GroupID(1 + s.rnd.IntN(s.opt.shards))
	for _, o := range s.nodes {
		if o.status(shard).Leading {
			return o
		}
	}
	return n
}

// recordFault counts and traces a fault.
func (s *sim) recordFault(kind, format string, args ...any) {
	s.count(kind)
	s.trace("fault: %s %s", kind, fmt.Sprintf(format, args...))
}

func (s *sim) freeze(n *node, frozen bool) {
	n.frozen = frozen
	for _, f := range s.fabrics {
		if frozen {
			f.Freeze(n.host())
		} else {
			f.Thaw(n.host())
		}
	}
}

// process returns the ID of a random node or client.
func (s *sim) process() int {
	i := s.rnd.IntN(len(s.nodes) + len(s.clients))
	if i < len(s.nodes) {
		return s.nodes[i].id
	}
	return s.clients[i-len(s.nodes)].id
}

// isolate partitions n from all other nodes and sometimes from clients.
func (s *sim) isolate(n *node) {
	clients := s.chance(3)
	s.recordFault("isolate", "node %d, clients too: %v", n.id, clients)
	for _, o := range s.nodes {
		if o != n {
			s.cut(n.id, o.id)
			s.cut(o.id, n.id)
		}
	}
	for _, a := range s.clients {
		if clients && s.chance(2) {
			s.cut(n.id, a.id)
			s.cut(a.id, n.id)
		}
	}
}

func (s *sim) cut(from, to int) {
	s.cuts[[2]int{from, to}] = true
	if s.peers != nil && from != to && max(from, to) <= len(s.nodes) {
		s.peers.Partition(s.node(from).host(), s.node(to).host())
	}
	for _, a := range s.clients {
		// A one-sided READ needs both directions of a link, so cutting either direction blocks the
		// client's READs.
		switch a.id {
		case from:
			s.partition(a, to)
		case to:
			s.partition(a, from)
		}
	}
}

func (s *sim) partition(a *actor, node int) {
	if node <= len(s.nodes) {
		a.fabric.Partition(a.host(), s.node(node).host())
	}
}

func (s *sim) healNetwork() {
	clear(s.cuts)
	for _, n := range s.nodes {
		for _, o := range s.nodes[n.id:] {
			if s.peers != nil {
				s.peers.Heal(n.host(), o.host())
			}
		}
	}
	for _, a := range s.clients {
		for _, n := range s.nodes {
			a.fabric.Heal(a.host(), n.host())
		}
	}
}

// leader returns a running node that believes it leads the shard, or nil. It never returns the node
// passed as "except".
func (s *sim) leader(shard raft.GroupID, except *node) *node {
	for _, n := range s.live() {
		if n != except && n.status(shard).Leading {
			return n
		}
	}
	return nil
}

// ledBy returns a shard that n leads, or 0.
func (s *sim) ledBy(n *node) raft.GroupID {
	for i := range s.opt.shards {
		shard := raft.GroupID(1 + (i+s.steps)%s.opt.shards)
		if n.status(shard).Leading {
			return shard
		}
	}
	return 0
}

// transfer starts a leadership transfer from n to a random node.
func (s *sim) transfer(n *node) {
	if n.frozen {
		return
	}
	to, _ := pick(s, s.nodes)
	if shard := s.ledBy(n); shard != 0 {
		s.transferLeadership(n, shard, to)
	}
}

func (s *sim) transferLeadership(n *node, shard raft.GroupID, to *node) {
	b := n.boot
	if b == nil || n.frozen {
		return
	}
	g := b.core.Host().Group(shard)
	if g == nil {
		return
	}
	s.recordFault("transfer", "shard %d from node %d to %d", shard, n.id, to.id)
	go func() {
		ctx, cancel := context.WithTimeout(b.ctx, 50*time.Millisecond)
		defer cancel()
		_ = g.TransferLeader(ctx, raft.NodeID(to.id)) // failure is expected under faults
	}()
}

// grow writes keys that collide in one bucket chain, which forces the shard's index to grow.
func (s *sim) grow(n *node) {
	shard := s.ledBy(n)
	if shard == 0 {
		return
	}
	s.recordFault("grow", "shard %d on node %d", shard, n.id)
	b := n.boot
	g := n.boot.core.Host().Group(shard)
	for range bulkBatch {
		put := &kvdv1.PutOp{NamespaceId: 1, Key: s.bulkKey(uint32(shard)), Value: []byte("bulk")}
		data := must(proto.Marshal(&kvdv1.Command{LeaderUnixMs: n.clock.Now().UnixMilli(), Op: &kvdv1.Command_Put{Put: put}}))
		go func() {
			ctx, cancel := context.WithTimeout(b.ctx, 50*time.Millisecond)
			defer cancel()
			_, _, _ = g.Propose(ctx, data) // errors do not matter, because no client reads these keys
		}()
		synctest.Wait() // let this proposal be submitted before the next one starts
	}
}

const (
	bulkBatch = 24
	// bulkBuckets is the hash table size for which bulkKey generates keys that collide in bucket 0.
	// The smallest arena index has fewer buckets, so the keys collide there too.
	bulkBuckets = 90
)

// bulkKey returns a new key that hashes to the first index bucket of the given shard.
func (s *sim) bulkKey(shard uint32) []byte {
	for {
		s.bulk++
		key := fmt.Appendf(nil, "bulk-%d", s.bulk)
		h := layout.HashKey(s.spec.HashSeed, key)
		if h.Shard(uint32(s.opt.shards)) == shard && h.HomeBucket(bulkBuckets) == 0 {
			return key
		}
	}
}

// repair removes all faults.
func (s *sim) repair() {
	s.trace("removing all faults")
	s.endScenario()
	s.healNetwork()
	for _, n := range s.nodes {
		if n.damaged && n.boot == nil {
			continue // the damaged node's replicas have moved to another node
		}
		if n.frozen {
			s.freeze(n, false)
		}
		if n.boot == nil {
			n.start()
			s.settle()
			continue
		}
		n.boot.disk.failIn(0, false)
	}
}

// healPause is the number of ticks that a client waits before retrying a failed operation.
const healPause = 20

// heal runs the second phase of the simulation. It removes all faults and requires every client to
// write and read every key within healBound ticks.
func (s *sim) heal() {
	s.faulty = false
	s.slowTime = false
	s.healing = true
	s.settle()
	if s.run.repair != nil {
		s.run.repair(s)
	} else {
		s.repair()
	}
	todo := map[*actor]int{}  // index of the client's next operation
	again := map[*actor]int{} // tick of the client's next retry, or 0
	for tick := range healBound {
		if len(s.res.Violations) > 0 {
			return
		}
		s.healthyTick()
		left := !s.finishMoves()
		for _, a := range s.clients {
			if n := todo[a]; n > 0 && n < 2*len(s.keys)+1 && a.busy == nil && again[a] == 0 && !s.lastOpSucceeded(a) {
				todo[a]-- // retry after a pause, since each attempt may add a write with an unknown outcome
				again[a] = tick + healPause
			}
			n := todo[a]
			left = left || n < 2*len(s.keys) || a.busy != nil
			if n >= 2*len(s.keys) || a.busy != nil || !a.dialed.Load() || tick < again[a] {
				continue
			}
			op := &history.Op{Key: s.keys[n/2], Kind: history.Put}
			if n%2 == 1 {
				op.Kind = history.Get
			}
			todo[a]++
			again[a] = 0
			s.call(a, op)
			s.settle()
		}
		if !left {
			s.res.Healed = tick
			s.compareReplicas()
			return
		}
	}
	for shard := range uint32(s.opt.shards) {
		if s.opt.moves && !s.placed(shard+1) {
			s.violation("no progress: shard %d has not moved to nodes %v within %d ticks of removing all faults",
				shard+1, s.desired[shard+1], healBound)
		}
	}
	for _, a := range s.clients {
		if todo[a] == 2*len(s.keys) {
			continue
		}
		s.violation("no progress: client %d completed %d of %d operations within %d ticks of removing all faults",
			a.id, todo[a], 2*len(s.keys), healBound)
	}
}

// healthyTick lets one Raft tick pass without faults.
func (s *sim) healthyTick() {
	s.advance(tickInterval + time.Duration(s.rnd.IntN(1000)))
	s.settle()
	s.ticks()
	if s.run.Writable {
		s.startUploaders()
	}
	s.drain()
	// A simulated NIC handles only one event each time the clock advances. Large values need
	// many READs, so advance the clock several more times.
	for i := 0; s.run.Large && i < 4; i++ {
		s.advance(300*time.Microsecond + time.Duration(s.rnd.IntN(1000)))
		s.settle()
		s.drain()
	}
}

// lastOpSucceeded reports whether the client's most recent operation succeeded.
func (s *sim) lastOpSucceeded(a *actor) bool {
	for i := len(s.ops) - 1; i >= 0; i-- {
		if op := s.ops[i]; op.Process == a.id {
			return op.Outcome == history.OK
		}
	}
	return false
}

// drain takes steps, without advancing time, until the cluster appears idle.
func (s *sim) drain() {
	for idle := 0; idle < 12; {
		busy := false
		switch s.rnd.IntN(3) {
		case 0:
			busy = s.deliver()
		case 1:
			if n, ok := pick(s, s.live()); ok {
				busy = n.work()
			}
		case 2:
			busy = s.read()
		}
		idle++
		if busy {
			idle = 0
			s.settle()
		}
	}
}

// collectGarbage runs a round of value log garbage collection and sometimes simulates a power
// failure during it.
func (s *sim) collectGarbage(n *node) {
	b := n.boot
	s.trace("node %d: collect value log garbage", n.id)
	if s.faulty && s.chance(4) {
		b.disk.failIn(1+s.rnd.IntN(20), s.chance(2))
		defer b.disk.failIn(0, false)
	}
	relocated, reclaimed, err := b.core.Collect(b.ctx)
	synctest.Wait()
	switch {
	case b.dead.Load():
		s.count("collection interrupted")
	case err != nil:
		s.violation("node %d: collect value log garbage: %v", n.id, err)
	default:
		s.res.Counts["bytes relocated"] += int(relocated)
		s.res.Counts["bytes reclaimed"] += int(reclaimed)
	}
}

// compareReplicas checks that replicas with the same applied index have the same state.
func (s *sim) compareReplicas() {
	for shard := range uint32(s.opt.shards) + 1 {
		hashes := map[uint64]uint64{}
		for _, n := range s.live() {
			applied, hash, err := n.boot.core.Hash(n.boot.ctx, shard)
			if other, ok := hashes[applied]; err != nil || (ok && other != hash) {
				s.violation("node %d: shard %d differs from other replicas at index %d (error: %v)", n.id, shard, applied, err)
			}
			hashes[applied] = hash
		}
	}
}
