package chunk

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// adviceLifetime is how long a node's response affects its rank.
const adviceLifetime = 10 * time.Second

// An advice is what a node's latest response to a put has said about later puts.
type advice struct {
	received    time.Time
	nearlyFull  bool
	withinShare bool
}

// Owners chooses the owners of a client's new chunks. It is safe for concurrent use.
type Owners struct {
	cluster *session.Cluster
	window  *write.Window
	advice  sync.Map // by node ID
	// unreported counts the bytes of the puts that the client has not yet mentioned to its own node.
	unreported atomic.Uint64
}

// NewOwners returns the Owners of a cluster's namespace. Requests to them wait for the congestion window.
func NewOwners(cluster *session.Cluster, window *write.Window) *Owners {
	return &Owners{cluster: cluster, window: window}
}

// ownNode returns the node on the client's host, or nil if the host has none or several.
func (o *Owners) ownNode(ctx context.Context) *session.Node {
	if local := o.cluster.Members.Local(ctx); len(local) == 1 {
		return local[0]
	}
	return nil
}

// score ranks a node as for any cached chunk, with two exceptions. A node that is nearly full ranks last: chunks never
// move, so after a join, hashing alone would overfill the old nodes while the new ones have room. And the client's own
// node ranks first while it is within its share, but only for a value's first group, so that the readers of a very
// large value still use several nodes.
func (o *Owners) score(put *Put, n *session.Node) float64 {
	const penalty = 1e-30
	if put.givesUp() {
		return 0
	}
	if previous, _ := put.Value.owners.Load(put.group()); previous == n {
		return math.MaxFloat64
	}
	scope := layout.CacheScope{Seed: o.cluster.Namespace().Seed, Namespace: o.cluster.Namespace().ID}
	score := owner.Score(n, scope.Placement(put.Value.Key, put.group()*layout.OwnerChunks))
	switch a := o.adviceOf(n); {
	case time.Since(a.received) >= adviceLifetime:
		return score
	case a.nearlyFull:
		return score * penalty
	case a.withinShare && n == put.own && put.group() == 0:
		return score / penalty
	}
	return score
}

// adviceOf returns a node's latest advice, however old, or the zero value.
func (o *Owners) adviceOf(n *session.Node) advice {
	stored, _ := o.advice.Load(n.ID)
	a, _ := stored.(advice)
	return a
}

func (o *Owners) noteResponse(n *session.Node, resp *kvdv1.PutChunksResponse) {
	a := advice{received: time.Now(), nearlyFull: resp.GetNearlyFull(), withinShare: resp.GetWithinShare()}
	o.advice.Store(n.ID, a)
}
