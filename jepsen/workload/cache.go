package workload

import (
	"fmt"
	"sync"

	"github.com/kvd-io/kvd/jepsen/history"
)

const (
	// epochKeys is the number of keys that an epoch reads.
	epochKeys = 4
	// recentRevisions is the number of revisions that epochs return to.
	recentRevisions = 16
	// unmountEvery is the number of a process's operations from one unmount to the next, if each node has a mount.
	unmountEvery = 10
	// One in so many rewrites deletes its file, and one in so many writes a file of several chunks.
	deleteEvery  = 8
	chunkedEvery = 32
)

var cacheMix = []choice{{83, history.Epoch}, {12, history.Rewrite}, {5, history.Refresh}}

// revisions holds the IDs that refreshes have returned last.
type revisions struct {
	sync.Mutex
	ids []string
}

func file(n int) string { return fmt.Sprintf("%sd%d/f%02d", history.OriginPrefix, n%3, n) }

// cache generates an operation of the "cache" workload, which changes an origin under its readers.
// The first ones create the files.
func (w *Workload) cache(p *Process) *history.Op {
	set := w.pool.set
	if n := int(w.created.Add(1)); n <= set.Keys {
		return w.pool.store(p.Rng, history.Rewrite, file(n-1))
	}
	// Only one process unmounts, so that only one mount at a time is missing. Each mount is missing equally often,
	// however many there are.
	mounts := set.Nodes
	if set.SharedMount {
		mounts = 1
	}
	p.ops++
	if p.ID == 0 && p.ops%(unmountEvery*set.Nodes/mounts) == 1 {
		return &history.Op{Kind: history.Unmount, Node: uint64(1 + p.Rng.IntN(mounts))}
	}
	switch choose(p.Rng, cacheMix) {
	case history.Epoch:
		return w.epoch(p)
	case history.Refresh:
		return &history.Op{Kind: history.Refresh}
	}
	key := file(p.Rng.IntN(set.Keys))
	if p.Rng.IntN(deleteEvery) == 0 {
		return &history.Op{Kind: history.Rewrite, Key: key}
	}
	op := w.pool.store(p.Rng, history.Rewrite, key)
	if p.Rng.IntN(chunkedEvery) == 0 {
		op.Size += 1 << 20
	} else if p.Rng.IntN(2) == 0 {
		op.Size = set.MinSize // so that sizes alone cannot tell versions apart
	}
	return op
}

// epoch reads some keys of the current revision or of a recent one.
func (w *Workload) epoch(p *Process) *history.Op {
	op := &history.Op{Kind: history.Epoch}
	if p.Rng.IntN(2) == 0 {
		op.Consistency = history.DefaultLevel
	}
	for range epochKeys {
		op.Keys = append(op.Keys, file(p.Rng.IntN(w.pool.set.Keys)))
	}
	w.revisions.Lock()
	defer w.revisions.Unlock()
	if i := p.Rng.IntN(2 * recentRevisions); i < len(w.revisions.ids) {
		op.Revision = w.revisions.ids[i]
	}
	return op
}

func (w *Workload) observeRevision(_ *Process, op *history.Op) {
	if op.Kind != history.Refresh || op.Opened == "" {
		return
	}
	w.revisions.Lock()
	defer w.revisions.Unlock()
	ids := append(w.revisions.ids, op.Opened)
	w.revisions.ids = ids[max(len(ids)-recentRevisions, 0):]
}

// finalEpoch lists the origin in its final state and reads every file.
func (w *Workload) finalEpoch() []*history.Op {
	epoch := &history.Op{Kind: history.Epoch}
	for n := range w.pool.set.Keys {
		epoch.Keys = append(epoch.Keys, file(n))
	}
	return []*history.Op{{Kind: history.Refresh}, epoch}
}
