package object

import (
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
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

// Item converts an entry of an index.
func (o Origin) Item(e index.Entry) Item { return entryItem(o.ns.layers.Chunks.Scope(), e) }
