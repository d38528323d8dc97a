package object

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
	"github.com/kvd-io/kvd/storage/index"
)

// Origin offers the operations that only a cache namespace has.
type Origin struct {
	*revision.Store
	finder *originFinder
	ns     *Namespace
}

// Origin returns the operations of a cache namespace. For a replicated one, it returns an error
// that names op.
func (ns *Namespace) Origin(op string) (Origin, error) {
	if ns.origin == nil {
		return Origin{}, fmt.Errorf("%s: %w: the namespace has no origin", op, conn.ErrInvalid)
	}
	return Origin{Store: ns.origin.revisions, finder: ns.origin, ns: ns}, nil
}

// At returns a Namespace that reads only the given revision.
func (o Origin) At(snapshot *revision.Snapshot) *Namespace {
	snapshot.Hold()
	f := *o.finder
	f.fixed = snapshot
	f.follower = nil
	view := o.ns.withOrigin(&f)
	view.layers.Chunks = view.layers.Chunks.At(snapshot.ID)
	view.chunks = view.layers.Chunks
	return view
}

// Listed returns the revision that a listing of the prefix would read, listing the origin first if
// necessary.
func (o Origin) Listed(ctx context.Context, prefix []byte, consistency read.Consistency) (*revision.Snapshot, error) {
	return o.finder.listed(ctx, prefix, consistency)
}

// Current is like Listed, but ignores the revision of a Namespace from At.
func (o Origin) Current(ctx context.Context, prefix []byte, consistency read.Consistency) (*revision.Snapshot, error) {
	f := *o.finder
	f.fixed = nil
	return f.listed(ctx, prefix, consistency)
}

// Item converts an entry of an index.
func (o Origin) Item(e index.Entry) Item { return o.finder.item(e) }
