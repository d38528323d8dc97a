package chunk

import (
	"context"
	"errors"
	"math"
	"slices"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// The ranks of a job load the same large files. A client therefore reads those through the node on its
// own host, which gets each chunk from its owner once for all of them.

// shareable reports whether a range is worth reading through the host's node. That node transfers whole
// chunks, so the ranges of samples, which a host reads only once, are not.
func (rg *Range) shareable() bool {
	if !hasOwners(rg.Manifest) || rg.Manifest.Size <= layout.ChunkSize {
		return false
	}
	return rg.Scan || len(rg.Dst) >= layout.ChunkSize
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
// and would be read over TCP. Over RDMA, each rank has a NIC of its own. It returns one such node, or nil.
func (r *Reader) chooseThrough(ctx context.Context, parts []*part) (through *session.Node) {
	if !slices.ContainsFunc(parts, func(p *part) bool { return p.shareable }) {
		return nil
	}
	nodes := r.cluster.Members.All()
	local := r.cluster.Members.Local(ctx)
	if len(local) == 0 {
		return nil
	}
	for _, p := range parts {
		if !p.shareable {
			continue
		}
		p.shared = len(local) < len(nodes)
		score := func(n *session.Node) float64 { return owner.Score(n, p.placement) }
		best := failover.Best(nodes, score)
		if best == nil || slices.Contains(local, best) || !r.cluster.Members.OverSocket(ctx, best, local) {
			continue
		}
		p.through = failover.Best(local, score)
		if p.through != nil && (through == nil || p.through.ID < through.ID) {
			through = p.through
		}
	}
	return through
}

// noteThrough records where the host's node has found a chunk.
func (r *Reader) noteThrough(tier kvdv1.Tier) {
	if tier == kvdv1.Tier_TIER_ORIGIN || tier == kvdv1.Tier_TIER_PEER {
		r.coldThrough.Store(tier == kvdv1.Tier_TIER_ORIGIN)
	}
}

// startOf returns the position, in [0, 1), at which the clients of a node's host begin a long read. They
// then need the same chunks at about the same time, and other hosts need others.
func startOf(through *session.Node) float64 {
	_, fraction := math.Modf(float64(through.ID) * math.Phi)
	return fraction
}
