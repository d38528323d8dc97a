package workload

import (
	"fmt"
	"path"
	"sync"

	"github.com/kvd-io/kvd/jepsen/history"
)

const (
	// filesPerRead is the number of files that an operation reads.
	filesPerRead = 4
	// recentRevisions is the number of revisions that epochs return to.
	recentRevisions = 16
	// unmountEvery is the number of a process's operations from one unmount to the next, if each node has a mount.
	unmountEvery = 10
	// One in so many operations is a rewrite. One in so many live reads reopens its client, which is rare
	// enough that answers also expire.
	rewriteEvery = 8
	reopenEvery  = 32
	// One in so many live reads lists a directory, and the others one file. A listing confirms the versions
	// that it shows, so larger ones would leave nothing to look up.
	directoryEvery = 8
	// One in so many rewrites deletes its file, and one in so many writes a file of several chunks.
	deleteEvery  = 8
	chunkedEvery = 32
)

var fileReadMix = []choice{{55, history.Epoch}, {35, history.Browse}, {10, history.Snapshot}}

// revisions holds the IDs that snapshots have returned last.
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
	if p.Rng.IntN(rewriteEvery) != 0 {
		return w.readFiles(p)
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

// readFiles reads some files at a recent revision, at a new one, or live.
func (w *Workload) readFiles(p *Process) *history.Op {
	op := &history.Op{Kind: choose(p.Rng, fileReadMix)}
	for range filesPerRead {
		op.Keys = append(op.Keys, file(p.Rng.IntN(w.pool.set.Keys)))
	}
	w.revisions.Lock()
	defer w.revisions.Unlock()
	switch ids := w.revisions.ids; {
	case op.Kind == history.Browse:
		op.Key = file(p.Rng.IntN(w.pool.set.Keys))
		if p.Rng.IntN(directoryEvery) == 0 {
			op.Key, _ = path.Split(op.Key)
		}
		op.Reopens = p.Rng.IntN(reopenEvery) == 0
	case len(ids) == 0:
		op.Kind = history.Snapshot
	case op.Kind == history.Epoch:
		op.Revision = ids[p.Rng.IntN(len(ids))]
	}
	return op
}

func (w *Workload) observeRevision(_ *Process, op *history.Op) {
	if op.Kind != history.Snapshot || op.Opened == "" {
		return
	}
	w.revisions.Lock()
	defer w.revisions.Unlock()
	ids := append(w.revisions.ids, op.Opened)
	w.revisions.ids = ids[max(len(ids)-recentRevisions, 0):]
}

// finalFileReads reads every file in its final state, at a revision and live.
func (w *Workload) finalFileReads() []*history.Op {
	var keys []string
	for n := range w.pool.set.Keys {
		keys = append(keys, file(n))
	}
	return []*history.Op{{Kind: history.Snapshot, Keys: keys}, {Kind: history.Browse, Keys: keys, Reopens: true}}
}
