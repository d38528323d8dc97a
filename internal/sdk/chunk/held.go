package chunk

import (
	"context"
	"errors"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/failover"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

// A piece's first holder is the best node on its writer's host. A client asks the same node before the
// piece's owner, so a job that restarts on the same hosts loads its checkpoint without the network.

// errNotHeld is the outcome of a part that a node does not have and was told not to look for.
var errNotHeld = errors.New("the node does not have the chunk")

// written reports whether a part is in a piece.
func (p *part) written() bool { return p.manifest != nil && !p.manifest.Cached() && p.ID.InPieces() }

// readHeld reads the written parts that a node on this host has, unless that node will be asked first
// anyway. It returns the parts that are left, and modifies the slice.
func (r *Reader) readHeld(ctx context.Context, parts []*part, maxBytes int) []*part {
	isCandidate := func(p *part) bool { return p.written() && p.through == nil }
	if !slices.ContainsFunc(parts, isCandidate) {
		return parts
	}
	local := r.cluster.Members.Local(ctx)
	var asked []*part
	for _, p := range parts {
		score := func(n *session.Node) float64 { return owner.Score(n, p.placement) }
		n := failover.Best(local, score)
		if !isCandidate(p) || n == nil || n.Health() != nodehealth.Healthy {
			continue
		}
		if n != failover.Best(r.cluster.Members.All(), score) {
			p.Node = n
			asked = append(asked, p)
		}
	}
	if len(asked) == 0 {
		return parts
	}
	call := func(ctx context.Context, n *session.Node, parts []*part, waiting func()) {
		r.readFrom(ctx, n, kvdv1.FetchRequest_MODE_READ_CACHED, parts, waiting)
	}
	r.sendAll(ctx, makeBatches(asked, maxBytes), call)
	return slices.DeleteFunc(parts, (*part).succeeded)
}
