package meta

import (
	"cmp"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A CacheShare holds a node's inputs to weighted rendezvous hashing, which determines the chunks of
// cached objects that the node owns. See layout.KeyHash.Score.
type CacheShare struct {
	// ID is the value that is hashed for the node, and is normally its node ID. A server that
	// replaces another inherits that server's value, so that it owns the same chunks and no other
	// chunk moves. A cache node asks for a value when it joins, and gets it unless an older member
	// has it.
	ID     uint64
	Weight uint64
}

// CacheShares returns the inputs that determine which cached chunks each node owns, by node ID. The
// records must be sorted by node ID and include removed nodes.
func CacheShares(nodes []*kvdv1.NodeRecord) map[uint64]CacheShare {
	// A node's share of the cached data is proportional to its cache capacity. Compute the mean of
	// the reported capacities, to use for nodes that have not reported theirs yet.
	var total, known uint64
	for _, n := range nodes {
		if n.GetCacheBytes() != 0 && n.GetState() != Removed {
			total += n.GetCacheBytes()
			known++
		}
	}
	typical := max(total/max(known, 1), minCacheWeight+1)

	shares := make(map[uint64]CacheShare, len(nodes))
	inherited := map[uint64]uint64{}
	taken := map[uint64]bool{}
	for _, n := range nodes {
		id := n.GetNodeId()
		share := CacheShare{ID: cmp.Or(inherited[id], id), Weight: cmp.Or(n.GetCacheBytes(), typical)}
		if want := n.GetCacheId(); want != 0 && !taken[want] && n.GetState() != Removed {
			share.ID = want
			taken[want] = true
		}
		if by := n.GetReplacedBy(); by != 0 && inherited[by] == 0 {
			inherited[by] = share.ID
			// A cached chunk belongs to the node with the highest score, which is computed from the
			// chunk and the node's share.ID and Weight. Node n has been replaced by a node that
			// inherits its share.ID, so give n the minimum weight to make the replacement outscore
			// it for every chunk.
			share.Weight = minCacheWeight
		}
		shares[id] = share
	}
	return shares
}

const minCacheWeight = 1
