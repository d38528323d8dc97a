package sim

import (
	"context"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
)

// The simulator stands in for the placement scheduler. It proposes desired placements and shard
// reports to the meta group, and steps each node's real reconciler.

// moveTimeout bounds a reconciler step or a proposal to the meta group.
const moveTimeout = 60*time.Millisecond + 419*time.Microsecond

// placement takes one random step toward moving replicas: it requests a move, reports a shard's
// Raft configuration to the meta group, or runs a node's reconciler once.
func (s *sim) placement() {
	shard := uint32(1 + s.rnd.IntN(s.opt.shards))
	switch r := s.rnd.IntN(12); {
	case r == 0:
		s.setDesired(shard, s.randomPlacement())
	case r < 4:
		s.report(shard)
	default:
		n := s.leader(raft.GroupID(shard), nil)
		if n == nil || s.chance(3) { // a non-leader may hold an obsolete replica
			n, _ = pick(s, s.nodes)
		}
		n.move(shard)
	}
}

// randomPlacement returns a random replica set.
func (s *sim) randomPlacement() (nodes []uint64) {
	for _, i := range s.rnd.Perm(len(s.nodes))[:s.spec.GetReplication()] {
		nodes = append(nodes, uint64(s.nodes[i].id))
	}
	return nodes
}

// setDesired proposes the given nodes as the shard's desired placement.
func (s *sim) setDesired(shard uint32, nodes []uint64) bool {
	s.recordFault("move", "shard %d to nodes %v", shard, nodes)
	s.desired[shard] = nodes
	return s.proposeMeta(&kvdv1.ShardOp{Placements: []*kvdv1.DesiredPlacement{{Shard: shard, Nodes: nodes}}})
}

// report sends the shard leader's current configuration to the meta group.
func (s *sim) report(shard uint32) {
	n := s.leader(raft.GroupID(shard), nil)
	if n == nil {
		return
	}
	conf := n.boot.core.Configuration(shard)
	if conf.GetConfigId() > s.configs[shard] {
		s.configs[shard] = conf.GetConfigId()
		s.count("configuration changed")
	}
	// Format the fields individually: protobuf text output differs between builds.
	s.trace("node %d: shard %d has configuration %d: voters %v, outgoing %v, learners %v",
		n.id, shard, conf.GetConfigId(), conf.GetVoters(), conf.GetVotersOutgoing(), conf.GetLearners())
	s.proposeMeta(&kvdv1.ShardOp{Reports: []*kvdv1.ShardReport{conf}})
}

// proposeMeta proposes op at the meta group's leader. It returns false if there is none.
func (s *sim) proposeMeta(op *kvdv1.ShardOp) bool {
	n := s.leader(0, nil)
	if n == nil {
		return false
	}
	b := n.boot
	go func() {
		ctx, cancel := context.WithTimeout(b.ctx, moveTimeout)
		defer cancel()
		_ = b.core.Place(ctx, op) // a later step repeats a failed proposal
	}()
	return true
}

// move runs one reconciler step for shard. A node creates or removes only one replica at a time,
// because a goroutine blocked on the replica mutex would make synctest.Wait hang.
func (n *node) move(shard uint32) {
	b := n.boot
	if b == nil || n.frozen || b.moving[shard].Load() || b.placing.Load() {
		return
	}
	group := b.core.Host().Group(raft.GroupID(shard))
	if group == nil {
		return
	}
	leaves := !group.Status().Leading
	n.s.trace("node %d: reconcile shard %d", n.id, shard)
	b.moving[shard].Store(true)
	b.placing.Store(leaves)
	go func() {
		ctx, cancel := context.WithTimeout(b.ctx, moveTimeout)
		defer cancel()
		_ = b.core.Move(ctx, shard) // a later step retries on failure
		if leaves {
			b.placing.Store(false)
		}
		b.moving[shard].Store(false)
	}()
}

// isPlacing reports whether the RPC may create a replica. See node.move.
func isPlacing(method string) bool { return strings.HasSuffix(method, "/Replica") }

// placed reports whether the shard leader's configuration matches the desired placement.
func (s *sim) placed(shard uint32) bool {
	n := s.leader(raft.GroupID(shard), nil)
	if n == nil {
		return false
	}
	conf := n.boot.core.Configuration(shard)
	desired := slices.Sorted(slices.Values(s.desired[shard]))
	return len(desired) == 0 || (len(conf.GetVotersOutgoing())+len(conf.GetLearners()) == 0 &&
		slices.Equal(desired, slices.Sorted(slices.Values(conf.GetVoters()))))
}

// finishMoves advances pending replica moves and reports whether all are complete.
func (s *sim) finishMoves() bool {
	over := true
	for shard := uint32(1); len(s.desired) > 0 && int(shard) <= s.opt.shards; shard++ {
		if s.placed(shard) {
			continue
		}
		over = false
		switch s.rnd.IntN(4) {
		case 0: // propose the placement again, in case the first proposal was lost
			s.proposeMeta(&kvdv1.ShardOp{Placements: []*kvdv1.DesiredPlacement{{Shard: shard, Nodes: s.desired[shard]}}})
		default:
			if n := s.leader(raft.GroupID(shard), nil); n != nil {
				n.move(shard)
			}
		}
		s.settle()
	}
	return over
}

// staleQuorum tests a client that knows only an outdated configuration. It partitions one voter,
// moves that voter's replica to another node, and then replaces the leader n without n noticing.
// Both n and the partitioned voter still report the old term, and together they are a quorum of the
// old configuration, so the client could wrongly confirm a stale read.
func (s *sim) staleQuorum(n *node) {
	shard := s.ledBy(n)
	conf := n.boot.core.Configuration(uint32(shard))
	keys := s.keysOf(shard)
	if len(conf.GetVoters()) != 3 || len(conf.GetVotersOutgoing())+len(conf.GetLearners()) > 0 || len(keys) == 0 {
		return
	}
	var lost, to *node
	desired := []uint64{uint64(n.id)}
	for _, i := range s.rnd.Perm(len(s.nodes)) {
		switch o := s.nodes[i]; {
		case o == n:
		case o.boot == nil || o.frozen:
			return
		case !slices.Contains(conf.GetVoters(), uint64(o.id)):
			if len(desired) < 3 {
				desired = append(desired, uint64(o.id))
			}
		case lost == nil:
			lost = o
		default:
			to = o
		}
	}
	if to == nil || len(desired) > 2 {
		desired = desired[:2]
	}
	if to == nil || len(desired) < 2 {
		return
	}
	desired = append(desired, uint64(to.id))
	s.recordFault("stale quorum", "shard %d of node %d, away from node %d", shard, n.id, lost.id)
	s.healNetwork()
	key := keys[s.rnd.IntN(len(keys))]
	s.readWithEachClient(key)
	s.cutInbound(lost)
	s.setDesired(uint32(shard), desired)
	for range 300 {
		if n.boot == nil || s.placed(uint32(shard)) || len(s.res.Violations) > 0 {
			break
		}
		n.move(uint32(shard))
		s.settle()
		s.runFor(time.Duration(1 + s.rnd.IntN(400_000)))
	}
	if n.boot == nil || to.boot == nil || s.leader(shard, nil) != n || !s.placed(uint32(shard)) {
		return
	}
	s.count("partitioned voter removed")
	s.transferLeadership(n, shard, to)
	s.settle()
	s.cutInbound(n)
	s.slowTime = true
	if !s.runUntil(func() bool { return s.leader(shard, n) == to }) {
		return
	}
	s.write(to, key, 64)
	s.count("stale quorum formed")
	s.laggard = &laggard{n: n, shard: shard}
	s.readWithEachClient(key)
}

// recreateReplica checks that an empty replica cannot help to elect an outdated leader. While one
// voter is unavailable, it moves the shard off another node and later back onto it. That node's new
// replica is empty: it has forgotten the entries that it acknowledged earlier. The unavailable
// voter, which lacks those entries, then rejoins and must not get the empty replica's vote.
func (s *sim) recreateReplica(n *node) {
	shard := s.ledBy(n)
	conf := n.boot.core.Configuration(uint32(shard))
	keys := s.keysOf(shard)
	if len(conf.GetVoters()) != 3 || len(conf.GetVotersOutgoing())+len(conf.GetLearners()) > 0 || len(keys) == 0 {
		return
	}
	live := s.live()
	away, ok := pick(s, slices.DeleteFunc(slices.Clone(live), func(o *node) bool {
		return o == n || !slices.Contains(conf.GetVoters(), uint64(o.id))
	}))
	if !ok || len(live) < len(s.nodes) {
		return // this scenario requires every node to be running at the start
	}
	s.recordFault("repeated moves", "shard %d, without node %d", shard, away.id)
	s.healNetwork()
	s.makeUnavailable(away)
	key := keys[s.rnd.IntN(len(keys))]
	for range 2 + s.rnd.IntN(2) {
		desired := s.placeWithout(shard, away)
		if desired == nil {
			break
		}
		s.setDesired(uint32(shard), desired)
		recreated := s.driveMove(shard, away, conf.GetVoters())
		if recreated != nil {
			s.rejoinWithEmpty(shard, away, recreated, key)
			break
		}
		if l := s.leader(shard, away); l != nil {
			s.write(l, key, 64)
		}
	}
	s.rejoin(away, nil)
	s.readWithEachClient(key)
}

// makeUnavailable partitions, pauses or crashes n.
func (s *sim) makeUnavailable(n *node) {
	switch s.rnd.IntN(4) {
	case 0:
		s.cutInbound(n)
	case 1:
		s.isolate(n)
	case 2:
		s.recordFault("pause", "node %d", n.id)
		s.freeze(n, true)
	default:
		keep := s.chance(2)
		s.recordFault("crash", "node %d, keep unsynced data: %v", n.id, keep)
		n.crash(keep)
	}
	s.settle()
}

// rejoin undoes makeUnavailable for n. If a second node is given, the two nodes receive messages
// only from each other.
func (s *sim) rejoin(n, alone *node) {
	s.healNetwork()
	if n.frozen {
		s.recordFault("resume", "node %d", n.id)
		s.freeze(n, false)
	}
	if n.boot == nil {
		s.recordFault("restart", "node %d", n.id)
		n.start()
	}
	mute := s.chance(2)
	for _, o := range s.nodes {
		if alone == nil || o == n || o == alone {
			continue
		}
		for _, of := range []*node{n, alone} {
			s.cut(o.id, of.id)
			if mute {
				s.cut(of.id, o.id)
			}
		}
	}
	s.settle()
}

// placeWithout returns a new replica set for shard, or nil if it finds none or there is no leader.
// The set includes the unavailable node (away) only if it is already a voter, because it could not
// catch up as a learner.
func (s *sim) placeWithout(shard raft.GroupID, away *node) []uint64 {
	l := s.leader(shard, away)
	if l == nil {
		return nil
	}
	voters := slices.Sorted(slices.Values(l.boot.core.Configuration(uint32(shard)).GetVoters()))
	for range 8 {
		nodes := s.randomPlacement()
		same := slices.Equal(voters, slices.Sorted(slices.Values(nodes)))
		if !same && (slices.Contains(voters, uint64(away.id)) || !slices.Contains(nodes, uint64(away.id))) {
			return nodes
		}
	}
	return nil
}

// driveMove advances a replica move until it completes or a step limit is reached. If one of the
// original voters gets a new, empty replica, it stops early and returns that node. Otherwise it
// returns nil.
func (s *sim) driveMove(shard raft.GroupID, away *node, voters []uint64) *node {
	for range 300 {
		if s.placed(uint32(shard)) || len(s.res.Violations) > 0 {
			break
		}
		if l := s.leader(shard, away); l != nil {
			l.move(uint32(shard))
		}
		switch s.rnd.IntN(20) {
		case 0:
			s.report(uint32(shard))
		case 1: // let a node remove an obsolete replica
			if o, ok := pick(s, s.live()); ok {
				o.move(uint32(shard))
			}
		case 2: // propose the placement again, in case the first proposal was lost
			s.setDesired(uint32(shard), s.desired[uint32(shard)])
		}
		s.settle()
		for _, o := range s.live() {
			if o != away && slices.Contains(voters, uint64(o.id)) && o.isEmpty(shard) {
				s.count("replica recreated")
				return o
			}
		}
		s.runFor(time.Duration(1 + s.rnd.IntN(400_000)))
	}
	return nil
}

// isEmpty reports whether the node has a replica of shard with an empty log.
func (n *node) isEmpty(shard raft.GroupID) bool {
	g := n.boot.core.Host().Group(shard)
	return g != nil && g.Status().LastIndex == 0
}

// rejoinWithEmpty brings the unavailable node (away) back and runs the simulation long enough for
// an election. In three of four cases, that node can reach only the node whose replica was
// recreated with an empty log.
func (s *sim) rejoinWithEmpty(shard raft.GroupID, away, recreated *node, key string) {
	s.trace("node %d rejoins while node %d has an empty replica", away.id, recreated.id)
	alone := recreated
	if s.chance(4) {
		alone = nil
	}
	s.rejoin(away, alone)
	s.count("rejoined empty replica")
	for range 200 {
		if away.boot == nil || away.serves(shard) || len(s.res.Violations) > 0 {
			break
		}
		s.runFor(time.Duration(1 + s.rnd.IntN(1_000_000)))
	}
	if away.boot != nil && away.serves(shard) {
		s.write(away, key, 64)
	}
}
