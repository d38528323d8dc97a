package chunk

import (
	"context"
	"errors"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/storage/layout"
)

// The ranks of a job load the same large files. A client therefore reads those through the node on its
// own host, which gets each chunk from its owner once for all of them.

// shareable reports whether a part is worth reading through the host's node. That node transfers whole
// chunks, so the ranges of samples, which a host reads only once, are not.
func (p *part) shareable() bool {
	return p.access == accessScan && hasOwners(p.manifest) && p.manifest.Size > layout.ChunkSize
}

// readsThrough reports whether the next attempt at a part goes through the host's node.
func (p *part) readsThrough() bool { return p.through != nil && p.Node == p.through }

// maxRefusals is how often a part waits for the host's node when that is overloaded. Going to the owner
// costs the host's link another transfer, but the origin nothing.
const maxRefusals = 3

// givesUpOnThrough takes note of the outcome of an attempt, and reports whether the host's node has been
// overloaded for too long.
func (p *part) givesUpOnThrough() bool {
	if !p.readsThrough() || !errors.Is(p.Err, kvd.ErrExhausted) {
		return false
	}
	p.refusals++
	return p.refusals > maxRefusals
}

// chooseThrough sets the node through which each shareable part is read, if its owner is on another host
// and would be read over TCP. Over RDMA, each rank has a NIC of its own.
func (r *Reader) chooseThrough(ctx context.Context, parts []*part) {
	if !slices.ContainsFunc(parts, (*part).shareable) {
		return
	}
	nodes := r.cluster.Members.All()
	local := r.cluster.Members.Local(ctx)
	if len(local) == 0 {
		return
	}
	for _, p := range parts {
		if !p.shareable() {
			continue
		}
		best := failover.Best(nodes, p.ownerScore)
		if best == nil || slices.Contains(local, best) || !r.cluster.Members.OverSocket(ctx, best, local) {
			continue
		}
		p.through = failover.Best(local, p.ownerScore)
	}
}

// noteThrough records where the host's node has found a chunk.
func (r *Reader) noteThrough(tier kvdv1.Tier) {
	if tier == kvdv1.Tier_TIER_ORIGIN || tier == kvdv1.Tier_TIER_PEER {
		r.coldThrough.Store(tier == kvdv1.Tier_TIER_ORIGIN)
	}
}
