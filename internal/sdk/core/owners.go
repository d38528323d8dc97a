package core

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// An Owner is a node that caches a share of the origin's objects.
type Owner struct {
	// ID and Weight determine the share. A node that replaces another inherits its ID. Weight is the
	// capacity of the node's cache in bytes, which all namespaces share.
	ID     uint64 `json:"id"`
	Weight uint64 `json:"weight"`
	// Local means that the node is on this Client's host.
	Local bool `json:"local"`
}

// Owners returns the nodes that this Client can reach in a cache namespace, in order of their IDs. Other
// clients may see other nodes, so a job that divides its work by owner must share one result. Owners
// connects to every node.
func (c *Client) Owners(ctx context.Context) ([]Owner, error) {
	c, _, err := c.connectOrigin(ctx, "get owners")
	if err != nil {
		return nil, err
	}
	layers, err := c.backend.layers()
	if err != nil {
		return nil, err
	}
	ctx, cancel := layers.Cluster.WithDeadline(ctx)
	defer cancel()
	layers.Cluster.Members.ConnectAll(ctx)
	local := layers.Cluster.Members.Local(ctx)
	var owners []Owner
	for _, n := range layers.Cluster.Members.All() {
		if n.Health() != nodehealth.Failed {
			owners = append(owners, describeOwner(n, slices.Contains(local, n)))
		}
	}
	if len(owners) == 0 {
		return nil, fmt.Errorf("get owners: %w: no node is reachable", kvd.ErrUnavailable)
	}
	slices.SortFunc(owners, func(a, b Owner) int { return cmp.Compare(a.ID, b.ID) })
	return owners, nil
}

func describeOwner(n *session.Node, local bool) Owner {
	return Owner{ID: owner.CacheID(n), Weight: n.Member().GetCacheWeight(), Local: local}
}

// RunSize is the length in bytes, almost 4 MiB, of the runs into which an origin object is divided. Each
// run has one owner.
const RunSize = layout.RunChunks * layout.ChunkSize

// OwnerOf returns the index in owners of the node that caches the byte at an offset of an origin object, or -1
// if there are no owners. It sends no request, and gives the same result in every Client of the namespace.
func (c *Client) OwnerOf(key []byte, offset int64, owners []Owner) int {
	layers, err := c.backend.layers()
	if err != nil { // the local cache has one node
		return min(0, len(owners)-1)
	}
	placement := layers.Chunks.Scope().Placement(c.fullKey(key), offset/layout.ChunkSize)
	best := -1
	bestScore := 0.0
	for i, o := range owners {
		if score := placement.Score(o.ID, o.Weight); score > bestScore {
			best = i
			bestScore = score
		}
	}
	return best
}
