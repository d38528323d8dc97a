package object

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/storage/index"
)

// Origin offers the operations that only a cache namespace has.
type Origin struct {
	*revision.Store
	ns *Namespace
}

// Origin returns the operations of a cache namespace. For a replicated one, it returns an error
// that names op.
func (ns *Namespace) Origin(op string) (Origin, error) {
	if ns.revisions == nil {
		return Origin{}, fmt.Errorf("%s: %w: the namespace has no origin", op, kvd.ErrInvalid)
	}
	return Origin{Store: ns.revisions, ns: ns}, nil
}

// At returns a Namespace that reads only the given revision.
func (o Origin) At(snapshot *revision.Snapshot) *Namespace {
	snapshot.Hold()
	view := *o.ns
	view.fixed = snapshot
	view.layers.Chunks = view.layers.Chunks.At(snapshot.ID)
	view.chunks = view.layers.Chunks
	view.finder = &revisionFinder{cluster: view.layers.Cluster, chunks: view.layers.Chunks, snapshot: snapshot}
	return &view
}

// List is like revision.Store.List, but first warns if the origin lacks changes under the prefix. A check
// afterward would miss those that were uploaded during the listing.
func (o Origin) List(
	ctx context.Context, prefix string, consistency read.Consistency, progress func(*kvdv1.Job),
) (*revision.Snapshot, error) {
	if f, ok := o.ns.finder.(*liveFinder); ok && f.findsDirty(ctx, prefix) {
		f.cluster.Config().Logger.Warn("the revision may lack changes that have not reached the bucket; "+
			"to include them, run kvctl flush on its URL first", "url", o.ns.Info().Origin+prefix)
	}
	return o.Store.List(ctx, prefix, consistency, progress)
}

// findsDirty reports whether it finds a dirty record under a prefix. It gives up soon, because a job can
// start without a quorum.
func (f *liveFinder) findsDirty(ctx context.Context, prefix string) bool {
	head, err := f.revisions.Head(ctx, read.Newest)
	if err != nil || !head.Written.Overlaps(prefix) {
		return false
	}
	ctx, cancel := f.cluster.WithFallbackTimeout(ctx)
	defer cancel()
	q := Query{Prefix: []byte(prefix)}
	for {
		written, err := f.readOverlay(ctx, q)
		if err != nil {
			return false
		}
		found := slices.ContainsFunc(written.items, func(it overlayItem) bool { return it.Dirty })
		if found || written.last == nil {
			return found
		}
		q.StartAfter = written.last
	}
}

// Item converts an entry of an index.
func (o Origin) Item(e index.Entry) Item { return entryItem(o.ns.layers.Chunks.Scope(), e) }
