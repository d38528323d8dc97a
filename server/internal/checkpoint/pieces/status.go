package pieces

import (
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
)

// This file has the only definitions of a piece's state. Repair, the health check, drains, shutdown
// and the uploader all act on these, so they cannot disagree about whether a piece is safe.

// isOpen reports whether a piece is still being written. The writing client, not background repair,
// then handles the failure of its nodes.
func isOpen(p *kvdv1.Piece) bool { return !fsm.Sealed(p) }

// isDirty reports whether a piece has data of an acknowledged write that has not reached the
// origin, so that losing the piece would lose the write. It is false if the value is already in the
// origin, or if the client has not committed the value yet.
func isDirty(shard *fsm.Shard, p *kvdv1.Piece) bool {
	return shard.Queue(p.GetNamespaceId()).Needs(p.GetBlobId())
}

// A usedPiece is the record of a piece, and what would be lost with it.
type usedPiece struct {
	*kvdv1.Piece
	use fsm.Use
}

// scanUses returns all pieces of a shard with their uses.
func scanUses(shard *fsm.Shard) (all []usedPiece, err error) {
	err = shard.ScanPieces(func(p *kvdv1.Piece) bool {
		all = append(all, usedPiece{Piece: p})
		return true
	})
	for i := 0; i < len(all) && err == nil; i++ {
		// The pieces of a blob are adjacent, and have the same use.
		if i > 0 && idOf(all[i].Piece).blob == idOf(all[i-1].Piece).blob {
			all[i].use = all[i-1].use
			continue
		}
		all[i].use, err = shard.UseOf(all[i].GetBlobId())
	}
	return all, err
}

// isShuttingDown reports whether a node answers, but has said that it is about to stop.
func (v view) isShuttingDown(node uint64) bool {
	return v.health[node] == peerhealth.ShuttingDown || v.health[node] == peerhealth.Stopping
}

// stays reports whether a node answers, and nothing suggests that it will be stopped. An operator
// may stop a drained node at any time, even one that has kept its replicas.
func (v view) stays(node uint64) bool {
	return v.inService(node) && v.health[node] < peerhealth.ShuttingDown
}

// inService reports whether a node is a member that is not being drained or removed.
func (v view) inService(node uint64) bool {
	m := v.byID[node]
	return m != nil && m.GetState() != meta.Draining && m.GetState() != meta.Decommissioning
}

// stayingCopies returns the number of nodes that have a synced copy of a piece and stay.
func (v view) stayingCopies(p *kvdv1.Piece) (n int) {
	for _, m := range v.syncedMembers(p) {
		if v.stays(m.GetNodeId()) {
			n++
		}
	}
	return n
}

// hasCopyOn reports whether a piece has a copy, synced or not, on a node for which f returns true.
func hasCopyOn(p *kvdv1.Piece, f func(node uint64) bool) bool {
	return slices.ContainsFunc(p.GetCopies(), func(c *kvdv1.PieceCopy) bool { return f(c.GetNodeId()) })
}

// obsolete returns the IDs of the copies that a cached piece should give up. They are not replaced,
// since the origin has the data.
//
// A copy on a stopping node normally remains, because the node may only be restarting. But if the
// cluster goes on without any of the piece's holders, an append could neither use the piece nor,
// until the holders count as dead, the origin's object. The piece then gives up all copies at once.
func (v view) obsolete(p *kvdv1.Piece) (ids []uint64) {
	stopping := func(node uint64) bool { return v.health[node] == peerhealth.Stopping }
	abandoned := hasCopyOn(p, stopping) && v.stayingCopies(p) == 0 && v.countNodes(v.stays) >= v.required
	for _, c := range p.GetCopies() {
		m := v.byID[c.GetNodeId()]
		if abandoned || !c.GetSynced() || m == nil || m.leaving() || v.health[c.GetNodeId()] == peerhealth.Dead {
			ids = append(ids, c.GetId())
		}
	}
	return ids
}

func (v view) countNodes(f func(node uint64) bool) (n int) {
	for _, m := range v.all {
		if f(m.GetNodeId()) {
			n++
		}
	}
	return n
}

// Condition says how many copies of a piece can be read. A higher value is worse.
type Condition int

const (
	// Safe means that the required number of copies are synced on nodes that answer.
	Safe Condition = iota
	// Degraded means that reachable nodes have at least one synced copy, but fewer than required.
	Degraded
	// Unreachable means that all remaining copies are on members that do not answer.
	Unreachable
	// Stalled means that no copy can be read, but that a member that answers has one that it
	// cannot check.
	Stalled
	// Lost means that no member has a synced or stalled copy. The piece recovers only if a node
	// later reports a copy's file.
	Lost
)

// syncedMembers returns the distinct members that have a synced copy of a piece.
func (v view) syncedMembers(p *kvdv1.Piece) (holders []*member) {
	for _, c := range p.GetCopies() {
		if m := v.byID[c.GetNodeId()]; m != nil && c.GetSynced() && !slices.Contains(holders, m) {
			holders = append(holders, m)
		}
	}
	return holders
}

// stalledMembers returns the members that had a synced copy of a piece when they could last check
// it. Such a copy does not count toward the required number, but it is not lost.
func (v view) stalledMembers(p *kvdv1.Piece) (holders []*member) {
	for _, c := range p.GetCopies() {
		if m := v.byID[c.GetNodeId()]; m != nil && c.GetStalled() {
			holders = append(holders, m)
		}
	}
	return holders
}

func (v view) countReachable(ms []*member) (n int) {
	for _, m := range ms {
		if v.reachable(m.GetNodeId()) {
			n++
		}
	}
	return n
}

func (v view) condition(p *kvdv1.Piece) Condition {
	holders := v.syncedMembers(p)
	stalled := v.stalledMembers(p)
	switch countReachable := v.countReachable(holders); {
	case countReachable >= v.required:
		return Safe
	case countReachable > 0:
		return Degraded
	case v.countReachable(stalled) > 0:
		return Stalled
	case len(holders) > 0, len(stalled) > 0:
		return Unreachable
	}
	return Lost
}

// retained returns up to n nodes that should keep their synced copies of a piece, preferably on
// distinct hosts. It omits nodes that are being removed or dead. If a holder is about to stop, it
// omits all that may not stay, since that holder cannot wait to see whether they return.
func (v view) retained(p *kvdv1.Piece, n int) (kept []*member) {
	var colocated []*member
	shuttingDown := hasCopyOn(p, v.isShuttingDown)
	for _, m := range v.syncedMembers(p) {
		switch {
		case m.leaving(), v.health[m.GetNodeId()] == peerhealth.Dead, shuttingDown && !v.stays(m.GetNodeId()):
		case sharesHost(m, kept):
			colocated = append(colocated, m)
		default:
			kept = append(kept, m)
		}
	}
	kept = append(kept, colocated...)
	return kept[:min(n, len(kept))]
}

// SyncedHolders returns the sorted IDs of the nodes that have a synced copy of a piece, according
// to its record.
func SyncedHolders(p *kvdv1.Piece) (nodes []uint64) {
	for _, c := range p.GetCopies() {
		if c.GetSynced() {
			nodes = append(nodes, c.GetNodeId())
		}
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}

// lastHolders is like SyncedHolders. If there are none, it returns the nodes with stalled copies,
// since the piece then depends on those.
func lastHolders(p *kvdv1.Piece) []uint64 {
	nodes := SyncedHolders(p)
	if len(nodes) > 0 {
		return nodes
	}
	for _, c := range p.GetCopies() {
		if c.GetStalled() {
			nodes = append(nodes, c.GetNodeId())
		}
	}
	slices.Sort(nodes)
	return slices.Compact(nodes)
}
