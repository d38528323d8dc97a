package object

import (
	"context"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// ownChanges tracks a client's acknowledged changes, so that the client can wait for their uploads
// before it ends. All changes of a namespace are in one shard, and the version of a change is an index
// in that shard's log. The highest version therefore stands for all of the client's changes.
//
// It is safe for concurrent use.
type ownChanges struct {
	mu      sync.Mutex
	highest uint64 // version
	// The changes are counted because a successor cluster may assign lower versions.
	count   uint64
	flushed uint64 // the number of changes that the origin is known to have
}

func (o *ownChanges) add(version uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.highest = max(o.highest, version)
	o.count++
}

// beginFlush returns the function to call once the origin has all changes so far.
func (o *ownChanges) beginFlush() (succeeded func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	count := o.count
	return func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.flushed = max(o.flushed, count)
	}
}

// AdoptChange makes the client wait for the upload of a dirty version, as if it had written that itself.
func (ns *Namespace) AdoptChange(version uint64) {
	if f, ok := ns.finder.(*liveFinder); ok {
		f.origin.own.add(version)
	}
}

// Unflushed returns the highest version of the client's writes and deletes, for
// [Namespace.FlushThrough]. It returns zero if the origin is known to have all of them.
func (ns *Namespace) Unflushed() uint64 {
	f, ok := ns.finder.(*liveFinder)
	if !ok {
		return 0
	}
	own := &f.origin.own
	own.mu.Lock()
	defer own.mu.Unlock()
	if own.flushed == own.count {
		return 0
	}
	return own.highest
}

// FlushThrough is like [Namespace.Flush] for the client's directory, but waits neither for changes
// with a higher version than the given one, nor for changes in other namespaces.
func (ns *Namespace) FlushThrough(ctx context.Context, version uint64, progress func(kvd.Backlog)) error {
	req := &kvdv1.BacklogRequest{Prefix: []byte(ns.Info().Prefix), Through: version, Wait: true}
	return ns.flushQueue(ctx, req, progress)
}
