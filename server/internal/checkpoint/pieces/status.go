package pieces

import (
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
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
	return shard.Queue(p.GetNamespaceId()).Needs(p.GetUploadId())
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
	// Stalled means that no copy can be read, but that a member that answers has one on a drive
	// that hangs.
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

// stalledMembers returns the members that had a synced copy of a piece when their drives began to
// hang. Such a copy does not count toward the required number, but it is not lost.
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

// retained returns up to n nodes that should keep their synced copies of a piece. It omits nodes
// that are being removed, about to stop or dead, and prefers nodes on distinct hosts.
func (v view) retained(p *kvdv1.Piece, n int) (kept []*member) {
	var colocated []*member
	for _, m := range v.syncedMembers(p) {
		switch {
		case m.leaving(), v.health[m.GetNodeId()] == health.Departing, v.health[m.GetNodeId()] == health.Dead:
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
