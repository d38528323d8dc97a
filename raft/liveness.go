package raft

import (
	"math"
	"slices"
	"sync"
)

// NodeHeartbeat is the liveness message that nodes exchange every heartbeat interval. It replaces
// the heartbeats of all quiesced groups that two nodes share.
type NodeHeartbeat struct {
	// Boot is chosen at random by NewHost. A new value means that the sender restarted and lost its
	// leadership state.
	Boot uint64
}

// Heartbeat delivers an incoming node heartbeat. It never blocks.
func (h *Host) Heartbeat(from NodeID, hb NodeHeartbeat) {
	h.count.nodeHeartbeatsIn.Add(1)
	if from != h.cfg.NodeID {
		h.live.observe(from, hb.Boot)
	}
}

// sendHeartbeats sends a heartbeat, if one is due, to every node that shares a group with this one.
func (h *Host) sendHeartbeats(ticks uint64) {
	if h.cfg.QuiesceTicks <= 0 || ticks%uint64(h.cfg.HeartbeatTicks) != 0 || h.failed() {
		return
	}
	var nodes []NodeID
	for _, g := range h.groupList() {
		g.config.Load().eachOther(h.cfg.NodeID, func(n NodeID) {
			if !slices.Contains(nodes, n) {
				nodes = append(nodes, n)
			}
		})
	}
	slices.Sort(nodes)
	for _, n := range nodes {
		h.count.nodeHeartbeatsOut.Add(1)
		h.cfg.Transport.SendHeartbeat(n, NodeHeartbeat{Boot: h.boot})
	}
}

// liveness tracks the heartbeats of other nodes.
type liveness struct {
	mu struct {
		sync.Mutex
		ticks uint64 // host ticks so far
		boots uint64 // number of peer starts and restarts observed so far
		nodes map[NodeID]peerLiveness
	}
}

type peerLiveness struct {
	boot     uint64
	lastSeen uint64 // host tick of the last heartbeat
	since    uint64 // value of liveness.boots when the peer's latest start was detected
}

func (l *liveness) init() { l.mu.nodes = make(map[NodeID]peerLiveness) }

func (l *liveness) observe(n NodeID, boot uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	was, ok := l.mu.nodes[n]
	if !ok || was.boot != boot {
		l.mu.boots++
		was = peerLiveness{boot: boot, since: l.mu.boots}
	}
	was.lastSeen = l.mu.ticks
	l.mu.nodes[n] = was
}

// silence returns the ticks since the node's last heartbeat, or MaxUint64 if it never sent one.
func (l *liveness) silence(n NodeID) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	life, ok := l.mu.nodes[n]
	if !ok {
		return math.MaxUint64
	}
	return l.mu.ticks - life.lastSeen
}

// boots returns the number of peer starts and restarts observed. Pass it to bootedSince later to
// detect restarts.
func (l *liveness) boots() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.boots
}

// tick advances time and returns the nodes that have sent no heartbeat for the given number of
// ticks.
func (l *liveness) tick(limit uint64) outages {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.ticks++
	o := outages{live: l, ticks: l.mu.ticks, boots: l.mu.boots}
	for n, life := range l.mu.nodes {
		if l.mu.ticks-life.lastSeen >= limit {
			o.silent = append(o.silent, n)
		}
	}
	return o
}

// bootedSince reports whether n has restarted since liveness.boots returned the given count.
func (l *liveness) bootedSince(n NodeID, boots uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.nodes[n].since > boots
}

// outages records which peers had timed out or restarted as of one tick.
type outages struct {
	live   *liveness
	ticks  uint64
	boots  uint64
	silent []NodeID // nodes with no heartbeat for an election timeout
}

// affect reports whether the quiesced group g depends on a node that timed out or restarted. A
// follower depends on its leader, and a leader on all followers. If g is unaffected, affect updates
// g.quiesced so that the same restarts are not checked again.
func (o *outages) affect(g *Group) bool {
	seen := g.quiesced.Load() - 1
	if len(o.silent) == 0 && seen == o.boots {
		return false
	}
	bad := func(n NodeID) bool {
		return slices.Contains(o.silent, n) || (seen != o.boots && o.live.bootedSince(n, seen))
	}
	found := false
	if r := g.role.Load(); r.Leading {
		g.config.Load().eachOther(g.h.cfg.NodeID, func(n NodeID) { found = found || bad(n) })
	} else {
		found = bad(r.Leader)
	}
	if !found {
		g.quiesced.CompareAndSwap(seen+1, o.boots+1)
	}
	return found
}
