package object

import (
	"context"
	"sync/atomic"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
)

// An immutableOrigin is an origin that cannot change, such as one commit of a Hugging Face
// repository. It has only one revision, so live reads can use that revision instead of asking the
// origin. Cached files then stay readable while the origin is down, even after the nodes have
// restarted. It is safe for concurrent use.
type immutableOrigin struct {
	layers    Layers
	revisions *revision.Store

	requested atomic.Bool // the catalog had no revision, so a listing was started
	finder    atomic.Pointer[revisionFinder]
}

// newImmutableOrigin returns nil if the namespace's origin can change.
func newImmutableOrigin(l Layers, revisions *revision.Store) *immutableOrigin {
	if !objecturl.IsImmutable(l.Cluster.Namespace().Origin) {
		return nil
	}
	return &immutableOrigin{layers: l, revisions: revisions}
}

// listed returns the finder of the revision, or nil if o is nil or there is none yet. It does not wait for
// the listing, which takes minutes in a large repository. After a failure, reads just keep asking the origin.
func (o *immutableOrigin) listed(ctx context.Context) *revisionFinder {
	if o == nil {
		return nil
	}
	if f := o.finder.Load(); f != nil || o.requested.Load() {
		return f
	}
	c, err := o.revisions.Catalog(ctx, read.Newest)
	if err != nil {
		return nil
	}
	for _, r := range c.GetRevisions() {
		if len(r.GetPrefix()) == 0 {
			o.use(o.revisions.Snapshot(r))
			return o.finder.Load()
		}
	}
	// The listing is started synchronously, because a short-lived client might exit before a
	// goroutine had sent the request. An error is ignored: this read can use the origin, and o.list
	// sends the request again.
	_ = o.revisions.StartListing(ctx)
	if !o.requested.Swap(true) {
		o.layers.Cluster.Go(o.list)
	}
	return nil
}

// list waits for the listing, and makes reads use its revision.
func (o *immutableOrigin) list() {
	quiet := func(revision.Progress) {}
	snapshot, err := o.revisions.List(o.layers.Cluster.Context(), "", read.Newest, quiet)
	if err == nil && snapshot.ID != "" {
		o.use(snapshot)
	}
}

func (o *immutableOrigin) use(snapshot *revision.Snapshot) {
	o.finder.Store(&revisionFinder{cluster: o.layers.Cluster, chunks: o.layers.Chunks, snapshot: snapshot})
}
