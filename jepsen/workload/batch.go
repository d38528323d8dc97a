package workload

import "github.com/kvd-io/kvd/jepsen/history"

var (
	batchMix = []choice{
		{20, history.Get}, {15, history.List}, {8, history.Put}, {45, history.Batch}, {12, history.DeletePrefix},
	}
	batchedMix = []choice{{40, history.Put}, {40, history.Add}, {20, history.Del}}
)

// batch generates an operation of the "batch" workload, which writes the keys of a directory in batches
// and deletes them by their prefix.
func (w *Workload) batch(p *Process) *history.Op {
	p.key, _ = w.pool.take(p.Rng)
	some := func() string { return entry(p.key.Name, p.Rng.IntN(dirSize)) }
	switch kind := choose(p.Rng, batchMix); kind {
	case history.Get:
		return &history.Op{Kind: kind, Key: some()}
	case history.Put:
		return w.pool.store(p.Rng, kind, some())
	case history.List, history.DeletePrefix:
		return &history.Op{Kind: kind, Key: p.key.Name + "/"}
	}
	keys := make([]string, 2+p.Rng.IntN(dirSize-1))
	for i := range keys {
		keys[i] = some() // often a key that the batch already has
	}
	return w.batchOf(p, keys)
}

// evict is like register, but one in ten operations is a batch.
func (w *Workload) evict(p *Process) *history.Op {
	if p.Rng.IntN(10) > 0 {
		return w.register(p)
	}
	return w.batchOf(p, w.pool.takeSome(p.Rng, 2+p.Rng.IntN(dirSize-1)))
}

// batchOf returns a batch that writes the keys in one of the possible ways.
func (w *Workload) batchOf(p *Process, keys []string) *history.Op {
	op := &history.Op{Kind: history.Batch}
	kind := choose(p.Rng, batchedMix)
	for _, key := range keys {
		write := &history.Op{Kind: kind, Key: key}
		if kind.Stores() {
			write = w.pool.store(p.Rng, kind, key)
		}
		op.Writes = append(op.Writes, write)
	}
	return op
}
