package sim

import (
	"fmt"
	"math"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
)

// slowNewLeader deposes the leader n between two READs of one batch, and lets n publish a write
// that the new leader has committed but not yet applied. The write reuses the block that the
// client is reading.
//
// A client that sampled n's control record before the object would return that write, and the next
// get would find an older value at the new leader.
func (s *sim) slowNewLeader(n *node) {
	const (
		shard = 1
		size  = 64
	)
	to, _ := pick(s, s.live())
	a, ok := pick(s, s.idle())
	if to == n || !ok {
		return
	}
	s.recordFault("slow new leader", "node %d follows node %d; client %d reads", to.id, n.id, a.id)
	s.scripted = true
	defer func() { s.scripted = false }()
	get := func(key string) {
		s.call(a, &history.Op{Kind: history.Get, Key: key})
		s.settle()
	}
	get(s.keys[0]) // brings the client's route up to date
	s.fresh++
	key := fmt.Sprintf("fresh-%d", s.fresh) // no location is cached, so any version is acceptable
	if !s.finish(a) || !s.write(n, key, size) {
		return
	}

	get(key)
	s.stepNIC(a, 3+s.rnd.IntN(3)) // the bucket, and probably one READ of the next batch
	release := a.fabric.Suspend(n.host())
	defer release()
	s.stepNIC(a, 12) // the other voters confirm the term

	s.transferLeadership(n, shard, to)
	s.settle()
	if !s.runUntil(func() bool { return to.serves(shard) }) || !s.write(to, key, size) {
		return
	}
	to.applyAfter = math.MaxInt
	defer func() { to.applyAfter = 0 }()
	s.write(to, key, size) // commits, but is not acknowledged
	release()
	if s.finish(a) {
		get(key)
		s.finish(a)
	}
}

// stepNIC runs up to the given number of imminent events of a client's NIC.
func (s *sim) stepNIC(a *actor, events int) {
	for range events {
		at, ok := a.fabric.Next()
		left := at.Sub(s.clock.Now())
		if !ok || left > time.Millisecond {
			return
		}
		if left > 0 {
			s.advance(left)
			s.settle()
		}
		if a.fabric.Step() {
			s.trace("READ of client %d", a.id)
			s.settle()
		}
	}
}
