package sim

import (
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/raft"
)

// composedKinds lists the operations of a run with Options.Compose, each as often as it is drawn.
var composedKinds = []history.Kind{
	history.Get, history.Get, history.Get, history.Get, history.Put, history.Put, history.Append, history.Append,
	history.Copy, history.Copy, history.Rename, history.Del,
}

// composedOperation returns a random operation on composed values.
func (s *sim) composedOperation() *history.Op {
	order := s.rnd.Perm(len(s.keys))
	op := &history.Op{Kind: composedKinds[s.rnd.IntN(len(composedKinds))], Key: s.keys[order[0]]}
	if op.Kind == history.Copy || op.Kind == history.Rename {
		op.Source = s.keys[order[1]]
	}
	return op
}

// checkComposed runs on a recovered cluster. It reads every value after the sweepers have had their
// chance to delete too much, then deletes all keys and requires that no chunk remains.
func (s *sim) checkComposed() {
	for range 3 {
		s.sweepAll()
	}
	for _, key := range s.keys {
		s.complete(history.Get, key)
	}
	for _, key := range s.writeBackKeys() {
		s.complete(history.Del, key)
	}
	// A deadline may come from a clock that is seconds ahead, and a round takes half a grace period.
	const rounds = 2000
	for range rounds {
		if s.storedKeys() == 0 {
			return
		}
		s.sweepAll()
	}
	s.violation("%d records remain after all keys were deleted and swept %d times", s.storedKeys(), rounds)
}

// complete repeats an operation until it has a definite result.
func (s *sim) complete(kind history.Kind, key string) (op *history.Op) {
	const attempts = 20
	for i := range attempts {
		op = s.try(s.clients[i%len(s.clients)], &history.Op{Kind: kind, Key: key})
		if op.Outcome == history.OK || op.Outcome == history.Absent {
			return op
		}
	}
	s.violation("no progress: %s(%s) failed %d times on a healthy cluster: %s", kind, key, attempts, op.Err)
	return op
}

// try runs the cluster without faults until a client has executed op, and returns op.
func (s *sim) try(a *actor, op *history.Op) *history.Op {
	for a.busy != nil { // sim.linger starts gets of its own
		s.healthyTick()
	}
	s.call(a, op)
	s.settle()
	for a.busy == op {
		s.healthyTick()
	}
	return op
}

// sweepAll sweeps on every node and lets half of the grace period pass.
func (s *sim) sweepAll() {
	for _, n := range s.live() {
		s.startTask(n, sweepChunksTask)
		s.settle()
	}
	for start := s.clock.Now(); s.clock.Now().Sub(start) < largeGrace/2; {
		s.healthyTick()
	}
}

// storedKeys counts the keys, including chunks, of all shards. It asks the leaders, because a node
// may still have an outdated replica of a shard that has moved.
func (s *sim) storedKeys() (total uint64) {
	for shard := uint32(1); int(shard) <= s.opt.shards; shard++ {
		var leader *node
		elected := func() bool {
			leader = s.leader(raft.GroupID(shard), nil)
			return leader != nil
		}
		if !s.tickUntil(healBound, elected) {
			s.violation("no progress: shard %d has no leader", shard)
			continue
		}
		keys, err := leader.boot.core.StoredKeys(shard)
		if err != nil {
			s.violation("node %d: count the keys of shard %d: %v", leader.id, shard, err)
		}
		total += keys
	}
	return total
}
