package pieces

import (
	"cmp"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/layout"
)

// Everything in this file is a pure function of the registry and the nodes' health.

// A member is a node that can hold copies.
type member struct {
	*kvdv1.NodeRecord
	share   meta.CacheShare
	partner *member // gets the second copy of the pieces that begin here; may be nil
}

// leaving reports whether the member must give up its copies.
func (m *member) leaving() bool {
	return m.GetState() == meta.Decommissioning || (m.GetState() == meta.Draining && !m.GetLeadersOnly())
}

// sharedDomains returns how many of zone, rack and host two members have in common.
func sharedDomains(a, b *member) int {
	switch {
	case sameHost(a, b):
		return 3
	case a.GetZone() != b.GetZone():
		return 0
	case a.GetRack() != b.GetRack():
		return 1
	}
	return 2
}

func sameHost(a, b *member) bool {
	return a == b ||
		(a.GetHost() != "" && a.GetHost() == b.GetHost() && a.GetRack() == b.GetRack() && a.GetZone() == b.GetZone())
}

// members is an immutable digest of one version of the registry.
type members struct {
	version uint64
	all     []*member // by node ID
	byID    map[uint64]*member
	staying int // those that have joined and are not leaving
}

func newMembers(records []*kvdv1.NodeRecord, version uint64) *members {
	ms := &members{version: version, byID: map[uint64]*member{}}
	shares := meta.CacheShares(records)
	var staying []*member
	for _, r := range records {
		if r.GetState() == meta.Removed || r.GetReplacedBy() != 0 {
			continue
		}
		m := &member{NodeRecord: r, share: shares[r.GetNodeId()]}
		ms.all = append(ms.all, m)
		ms.byID[r.GetNodeId()] = m
		if r.GetState() != meta.Joining && !m.leaving() {
			staying = append(staying, m)
		}
	}
	ms.staying = len(staying)
	pair(staying)
	return ms
}

// pair assigns the partners. A checkpoint has pieces on all hosts, so with second copies at random, almost
// any two failures would lose one. With pairs, only the failure of a pair does (Cidon et al., "Copysets",
// USENIX ATC 2013).
//
// Members that are half of the sorted list apart are in different zones, racks or hosts, unless one of
// those has more than half of all members. An odd number leaves one ring of three, so that every member
// still receives from only one other.
func pair(ms []*member) {
	slices.SortFunc(ms, func(a, b *member) int {
		return cmp.Or(cmp.Compare(a.GetZone(), b.GetZone()), cmp.Compare(a.GetRack(), b.GetRack()),
			cmp.Compare(a.GetHost(), b.GetHost()), cmp.Compare(a.share.ID, b.share.ID))
	})
	half := len(ms) / 2
	for i := range half {
		ms[i].partner = ms[i+half]
		ms[i+half].partner = ms[i]
	}
	if half > 0 && len(ms)%2 == 1 {
		last := ms[len(ms)-1]
		ms[half].partner = last
		last.partner = ms[0]
	}
}

// A view is what a Directory knows about the nodes at one moment.
type view struct {
	*members
	health   map[uint64]health.HolderState
	required int // synced copies of each piece
}

func (v view) isMember(node uint64) bool { return v.byID[node] != nil }

// answers reports whether a node is a member that is not known to be down.
func (v view) reachable(node uint64) bool { return v.isMember(node) && v.health[node] < health.Down }

// ready reports whether nothing speaks against giving a member a copy.
func (v view) ready(m *member) bool {
	return m.GetState() == meta.Active && v.health[m.GetNodeId()] == health.Healthy
}

func sharesHost(m *member, others []*member) bool {
	return slices.ContainsFunc(others, func(other *member) bool { return sameHost(m, other) })
}

// A choice describes the search for one more holder of a piece.
type choice struct {
	piece   pieceID
	holders []*member // the piece's other holders
	local   []uint64  // the nodes on the writer's host
	failed  []uint64  // those that have failed the writer
	// eligible excludes members from the search.
	eligible func(*member) bool
}

// choose returns the best new holder, or nil. Any member may be chosen for want of another, even one that
// is thought to be down.
func (v view) choose(c choice) (best *member) {
	hash := layout.PiecePlacement(c.piece.upload, c.piece.first)
	var bestRank rank
	for _, m := range v.all {
		if slices.Contains(c.holders, m) || !c.eligible(m) {
			continue
		}
		r := v.rank(c, m)
		r.score = hash.Score(m.share.ID, m.share.Weight)
		if best == nil || r.compare(bestRank) < 0 {
			best = m
			bestRank = r
		}
	}
	return best
}

// A rank has the objections to a holder, from the gravest to the slightest.
type rank struct {
	failing      bool
	sharesHost   bool
	unready      bool
	notPreferred bool // it is neither on the writer's host, for the first copy, nor a partner
	domains      int  // that it shares with the other holders
	score        float64
}

func (v view) rank(c choice, m *member) rank {
	id := m.GetNodeId()
	r := rank{
		failing:      !v.reachable(id) || slices.Contains(c.failed, id),
		sharesHost:   sharesHost(m, c.holders),
		unready:      !v.ready(m),
		notPreferred: len(c.holders) > 0 || !slices.Contains(c.local, id),
	}
	for _, other := range c.holders {
		r.notPreferred = r.notPreferred && other.partner != m
		r.domains += sharedDomains(m, other)
	}
	return r
}

// compare returns a negative number if a is better than b.
func (a rank) compare(b rank) int {
	return cmp.Or(compareBool(a.failing, b.failing), compareBool(a.sharesHost, b.sharesHost),
		compareBool(a.unready, b.unready), compareBool(a.notPreferred, b.notPreferred),
		cmp.Compare(a.domains, b.domains), cmp.Compare(b.score, a.score))
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}
