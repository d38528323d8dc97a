package object

import (
	"context"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A WriteGroup makes the puts of one bulk operation concurrent in the upload queue. The queue normally orders a
// put after all changes that were committed before it arrived. That includes earlier puts of the same
// operation, so a thousand small files would reach the origin in a long chain, and be deleted in as many waves.
//
// A group therefore commits one put alone. Its other puts follow only the changes that precede that put, which
// include all changes that were acknowledged before the operation began.
//
// Without a cluster, no put waits for another. The group only makes their spans begin together.
type WriteGroup struct {
	begun     atomic.Bool
	firstDone chan struct{}
	after     atomic.Uint64 // a version or an origin.Write.Began; zero until it is known
}

// NewWriteGroup returns a group without puts.
func NewWriteGroup() *WriteGroup { return &WriteGroup{firstDone: make(chan struct{})} }

// sendInGroup is like send for a put that may belong to a group.
func (ns *Namespace) sendInGroup(ctx context.Context, p *put, req *kvdv1.PutRequest) (*kvdv1.WriteResponse, error) {
	g := p.Group
	// A touch, or the put of an immutable key, can return the version of a much older write, which would be too low.
	if g == nil || !ns.hasQueue() || ns.immutable() || p.isTouch() {
		return ns.send(ctx, p, req)
	}
	if g.begun.CompareAndSwap(false, true) {
		defer close(g.firstDone)
	} else {
		select {
		case <-g.firstDone:
		case <-ctx.Done(): // send returns the error
		}
	}
	req.OrderedAfter = g.after.Load()
	resp, err := ns.send(ctx, p, req)
	if resp.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		g.after.CompareAndSwap(0, resp.GetVersion()-1)
	}
	return resp, err
}

// WritesToQueue reports whether the client's writes go through an upload queue.
func (ns *Namespace) WritesToQueue() bool { return ns.WritesBack() && ns.hasQueue() }

// isKnownAbsent reports whether cached metadata that the Namespace accepts says that the origin lacks a key.
func (ns *Namespace) isKnownAbsent(key []byte) bool {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return false
	}
	name := string(key)
	head := f.revisions.Known()
	m, ok := f.origin.metadata.key(name)
	if head == nil || !ok || m.Exists() {
		return false
	}
	rules := f.freshness(head, f.origin.horizon.now().sent)
	return rules.accepts(name, m.stamp, rules.absenceCutoff(name))
}
