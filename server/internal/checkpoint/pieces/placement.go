package pieces

import (
	"cmp"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/storage/layout"
)

// This file chooses the holders of pieces. Everything in it is a pure function of the node registry
// and the nodes' health.
//
// The first copy goes to a node on the writer's host, so that the writer can use shared memory and
// the data crosses the network only once. The second goes to that node's fixed partner (see
// meta.Partners). If one of those nodes is unsuitable, choose ranks all members by the fields of
// rank. Rendezvous hashing of the piece's ID breaks ties, which spreads the load of a failed partner
// over the cluster.

// A member is a node of the cluster that can store the data of large written values.
type member struct {
	*kvdv1.NodeRecord
	share meta.CacheShare
	// partner is the node that preferably stores the second copy of the data that is written to
	// this member. It may be nil.
	partner *member
}

// leaving reports whether the member is being decommissioned or drained, so that its copies must
// move to other nodes.
func (m *member) leaving() bool { return meta.Leaving(m.NodeRecord) }

// members is an immutable summary of the nodes in one version of the node registry.
type members struct {
	version uint64
	all     []*member // sorted by node ID
	byID    map[uint64]*member
	staying int // the number of members that have joined and are not leaving
}

func newMembers(records []*kvdv1.NodeRecord, version uint64) *members {
	ms := &members{version: version, byID: map[uint64]*member{}}
	shares := meta.CacheShares(records)
	for _, r := range records {
		if r.GetState() == meta.Removed || r.GetReplacedBy() != 0 {
			continue
		}
		m := &member{NodeRecord: r, share: shares[r.GetNodeId()]}
		ms.all = append(ms.all, m)
		ms.byID[r.GetNodeId()] = m
		if r.GetState() != meta.Joining && !m.leaving() {
			ms.staying++
		}
	}
	for id, partner := range meta.Partners(records) {
		ms.byID[id].partner = ms.byID[partner.GetNodeId()]
	}
	return ms
}

// A view is what a Directory knows about the nodes at one moment.
type view struct {
	*members
	health   map[uint64]peerhealth.HolderState
	required int // the number of synced copies that each piece needs
}

func (v view) isMember(node uint64) bool { return v.byID[node] != nil }

// reachable reports whether a node is a member that has not failed its latest poll.
func (v view) reachable(node uint64) bool {
	return v.isMember(node) && v.health[node] < peerhealth.Down
}

// ready reports whether a member is active and healthy, and so a good place for new data.
func (v view) ready(m *member) bool {
	return m.GetState() == meta.Active && v.health[m.GetNodeId()] == peerhealth.Healthy
}

func sharesHost(m *member, others []*member) bool {
	return slices.ContainsFunc(others, func(other *member) bool { return meta.SameHost(m.NodeRecord, other.NodeRecord) })
}

// A choice describes the search for one more node to store a piece.
type choice struct {
	piece   pieceID
	holders []*member // the nodes that already store the piece
	local   []uint64  // the IDs of the nodes on the writer's host
	failed  []uint64  // the IDs of the nodes to which the writer has failed to write
	slow    []uint64  // see OpenPieceRequest.SlowNodes
	// eligible reports whether a member may be chosen at all.
	eligible func(*member) bool
}

// choose returns the node that should store another copy of a piece: the eligible one that comes
// first according to rank.compare, or nil if none is eligible. As a last resort it returns a node
// that is believed to be down, since that belief may be outdated.
func (v view) choose(c choice) (best *member) {
	hash := layout.PiecePlacement(c.piece.blob, c.piece.first)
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

// A rank is the placement score of a candidate holder. The fields are compared in order, and a
// candidate is better if a flag is false, if a count is lower, or if score is higher.
type rank struct {
	failing      bool
	shuttingDown bool
	sharesHost   bool
	unready      bool
	// slow counts how often the writer has suspected the candidate of being slow. It follows
	// sharesHost, because speed is no reason to keep both copies on one host.
	slow int
	// notPreferred is false for the nodes that are normally chosen. For the first copy of a piece,
	// those are the nodes on the writing client's host. For a further copy, they are the partners
	// of the nodes that already store the piece.
	notPreferred bool
	// serverForCache means that the candidate is a server, and that a cache node stores the piece.
	// Servers are few and small, so they take such copies only if no cache node can.
	serverForCache bool
	// domains counts the zones, racks and hosts that the candidate shares with the other holders.
	domains int
	score   float64
}

func (v view) rank(c choice, m *member) rank {
	id := m.GetNodeId()
	r := rank{
		failing:      !v.reachable(id) || slices.Contains(c.failed, id),
		shuttingDown: v.isShuttingDown(id),
		sharesHost:   sharesHost(m, c.holders),
		unready:      !v.ready(m),
		notPreferred: len(c.holders) > 0 || !slices.Contains(c.local, id),
	}
	for _, suspect := range c.slow {
		if suspect == id {
			r.slow++
		}
	}
	for _, other := range c.holders {
		r.notPreferred = r.notPreferred && other.partner != m
		r.domains += meta.SharedDomains(m.NodeRecord, other.NodeRecord)
		r.serverForCache = r.serverForCache || (meta.IsCache(other.NodeRecord) && !meta.IsCache(m.NodeRecord))
	}
	return r
}

// compare returns a negative number if the node with rank a should store a piece in preference to
// the node with rank b.
func (a rank) compare(b rank) int {
	return cmp.Or(compareBool(a.failing, b.failing), compareBool(a.shuttingDown, b.shuttingDown),
		compareBool(a.sharesHost, b.sharesHost),
		compareBool(a.unready, b.unready), cmp.Compare(a.slow, b.slow), compareBool(a.notPreferred, b.notPreferred),
		compareBool(a.serverForCache, b.serverForCache), cmp.Compare(a.domains, b.domains), cmp.Compare(b.score, a.score))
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
