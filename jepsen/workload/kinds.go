package workload

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/history"
)

// Process is the state of one sequential client. It is not safe for concurrent use.
type Process struct {
	ID  int
	Rng *rand.Rand

	key *Key // key of the operation in flight, if it has exactly one
	ops int  // generated so far by the cache workload
	job job  // of the checkpoint workload
	// State of the lock workload.
	lock        *Key
	token       uint64 // value that identifies this process as the holder
	version     uint64 // version of the held lock, or 0
	checkHolder bool   // whether the next operation reads the lock to find its holder
}

// Workload generates operations for a set of processes.
type Workload struct {
	Name      string
	pool      *Pool
	next      func(w *Workload, p *Process) *history.Op
	done      func(w *Workload, p *Process, op *history.Op)
	readDone  func(w *Workload, p *Process, op *history.Op) // replaces done for read-only processes
	dirs      bool
	processes int

	// State of the cache workload.
	created   atomic.Int64
	revisions revisions

	saved savedKeys // by the checkpoint workload
}

// One in readerEvery processes only reads, so that reads continue while the others are blocked
// writing to an unavailable node.
const readerEvery = 5

// onlyReads reports whether p is read-only. p.ID grows by w.processes after each write with an
// unknown outcome, so the decision uses the ID modulo w.processes.
func (w *Workload) onlyReads(p *Process) bool {
	return w.processes > readerEvery && p.ID%w.processes%readerEvery == 1
}

// Names returns the names of all workloads.
func Names() []string {
	return []string{
		"register", "set", "stale", "lock", "once", "list", "large", "compose", "cache", "checkpoint", "coordinate",
		"evict", "batch",
	}
}

// New returns the named workload.
func New(name string, set Settings) (*Workload, error) {
	w := &Workload{Name: name, done: (*Workload).observe, readDone: (*Workload).observe, processes: set.Processes}
	prefix := name + "/"
	switch name {
	case "register", "large":
		w.next = (*Workload).register
	case "evict":
		w.next = (*Workload).evict
		prefix = history.EvictablePrefix
	case "compose":
		w.next = (*Workload).compose
		prefix = history.ComposedPrefix
		set.Keys = max(2, set.Keys)
	case "cache":
		w.next = (*Workload).cache
		w.done = (*Workload).observeRevision
		w.readDone = (*Workload).observeRevision
	case "checkpoint":
		w.next = (*Workload).checkpoint
		w.done = (*Workload).observeCheckpoint
	case "set":
		w.next, w.dirs = (*Workload).set, true
		set.Keys = max(1, set.Keys/4)
	case "stale":
		w.next = (*Workload).stale
	case "lock":
		w.next = (*Workload).locks
		w.done = (*Workload).observeLock
		prefix = check.LockPrefix
		// An outage leaves each process with one write whose outcome is unknown. The checker times
		// out if a key has many such writes, so spread them over enough locks.
		set.Keys = max(1, set.Keys/4, set.Processes/3)
	case "coordinate":
		w.next = (*Workload).coordinate
	case "once":
		w.next = (*Workload).once
	case "batch":
		w.next, w.dirs = (*Workload).batch, true
		// The count of a prefix delete is checked exactly only if no other write overlaps it.
		set.Keys = max(set.Keys, set.Processes)
	case "list":
		w.next, w.dirs = (*Workload).list, true
		set.Keys = max(1, set.Keys/4)
	default:
		return nil, fmt.Errorf("unknown workload %q: want one of %s", name, strings.Join(Names(), ", "))
	}
	w.pool = newPool(prefix, set)
	return w, nil
}

// Next returns p's next operation.
func (w *Workload) Next(p *Process) *history.Op {
	p.key = nil
	if w.onlyReads(p) {
		return w.read(p)
	}
	return w.next(w, p)
}

// Done records the result of p's operation.
func (w *Workload) Done(p *Process, op *history.Op) {
	if w.onlyReads(p) {
		w.readDone(w, p, op)
		return
	}
	w.done(w, p, op)
}

// read returns a get that uses the workload's consistency level and key format.
func (w *Workload) read(p *Process) *history.Op {
	switch w.Name {
	case "stale":
		return w.atStale(p, history.Get)
	case "cache":
		return w.readFiles(p)
	case "checkpoint":
		return w.restore(p)
	case "coordinate":
		return w.on(p, history.Count)
	}
	op := w.on(p, history.Get)
	switch w.Name {
	case "set":
		op.Key = element(op.Key, 1+p.Rng.IntN(setSize))
	case "list", "batch":
		op.Key = entry(op.Key, p.Rng.IntN(dirSize))
	}
	return op
}

// element and entry return the keys used by the set and list workloads.
func element(set string, n int) string { return fmt.Sprintf("%s/e%03d", set, n) }
func entry(dir string, n int) string   { return fmt.Sprintf("%s/f%02d", dir, n) }

func (w *Workload) observe(p *Process, op *history.Op) {
	if p.key != nil {
		w.pool.observe(p.key, op)
		return
	}
	for _, write := range op.Writes {
		if k := w.pool.find(write.Key); k != nil {
			w.pool.observe(k, write)
		}
	}
}

// Final returns each reader's final reads, which detect lost writes. Every reader reads the keys
// that are still in use; each of the other keys is read by only one reader.
func (w *Workload) Final(readers int) [][]*history.Op {
	ops := make([][]*history.Op, readers)
	if w.Name == "cache" {
		for r := range readers {
			ops[r] = w.finalFileReads()
		}
		return ops
	}
	if w.Name == "checkpoint" {
		for r := range readers {
			ops[r] = w.finalRestore(r, readers)
		}
		return ops
	}
	all, active := w.pool.Names()
	kind := history.Get
	if w.dirs {
		kind = history.List
	}
	if w.Name == "coordinate" {
		kind = history.Count
	}
	for i, name := range all {
		if w.dirs {
			name += "/"
		}
		for r := range readers {
			if r == i%readers || slices.Contains(active, all[i]) {
				ops[r] = append(ops[r], &history.Op{Kind: kind, Key: name})
			}
		}
	}
	return ops
}

// choice is a weighted operation kind.
type choice struct {
	weight int
	kind   history.Kind
}

func choose(rng *rand.Rand, choices []choice) history.Kind {
	sum := 0
	for _, c := range choices {
		sum += c.weight
	}
	n := rng.IntN(sum)
	for _, c := range choices {
		n -= c.weight
		if n < 0 {
			return c.kind
		}
	}
	panic("workload: the weighted random choice selected no operation")
}

// on returns an operation of the given kind on a random active key. A conditional write uses the
// key's newest observed version as its precondition.
func (w *Workload) on(p *Process, kind history.Kind) *history.Op {
	k, version := w.pool.take(p.Rng)
	p.key = k
	if version == 0 && (kind == history.Swap || kind == history.Drop) {
		kind = history.Add // no version is known to compare against, so use put-if-absent
	}
	op := &history.Op{Kind: kind, Key: k.Name}
	if kind.Stores() {
		op = w.pool.store(p.Rng, kind, k.Name)
	}
	if kind == history.Swap || kind == history.Drop {
		op.Expect = version
	}
	return op
}

var registerMix = []choice{
	{42, history.Get},
	{7, history.Many},
	{20, history.Put},
	{14, history.Swap},
	{6, history.Add},
	{7, history.Del},
	{4, history.Drop},
}

func (w *Workload) register(p *Process) *history.Op {
	kind := choose(p.Rng, registerMix)
	if kind == history.Many {
		return &history.Op{Kind: kind, Keys: w.pool.takeSome(p.Rng, 2+p.Rng.IntN(4))}
	}
	return w.on(p, kind)
}

var composeMix = []choice{
	{40, history.Get}, {14, history.Put}, {18, history.Append}, {14, history.Copy}, {8, history.Rename}, {6, history.Del},
}

// compose generates an operation of the "compose" workload, in which values share chunks.
func (w *Workload) compose(p *Process) *history.Op {
	op := w.on(p, choose(p.Rng, composeMix))
	if op.Kind != history.Copy && op.Kind != history.Rename {
		return op
	}
	source, version := w.pool.take(p.Rng)
	for source == p.key {
		source, version = w.pool.take(p.Rng)
	}
	op.Source = source.Name
	if p.Rng.IntN(2) == 0 {
		op.Expect = version
	}
	if op.Kind == history.Rename {
		// The checker sees the removal of the source as a write with an unknown outcome.
		w.pool.observe(source, &history.Op{Outcome: history.Unknown})
	}
	return op
}

var onceMix = []choice{
	{25, history.Get}, {15, history.Put}, {40, history.Swap}, {8, history.Add}, {5, history.Del}, {7, history.Drop},
}

// once generates an operation of the "once" workload, which checks that a retried write is
// applied only once. It issues mostly conditional writes. If one is applied twice, it appears with
// two versions or conflicts with itself.
func (w *Workload) once(p *Process) *history.Op { return w.on(p, choose(p.Rng, onceMix)) }

var staleMix = []choice{{68, history.Get}, {18, history.Put}, {5, history.Swap}, {3, history.Add}, {6, history.Del}}

func (w *Workload) stale(p *Process) *history.Op { return w.atStale(p, choose(p.Rng, staleMix)) }

func (w *Workload) atStale(p *Process, kind history.Kind) *history.Op {
	op := w.on(p, kind)
	if op.Kind == history.Get && p.Rng.IntN(8) > 0 {
		op.Consistency = "stale"
	}
	return op
}

// setSize limits the elements per set, since the checker treats each List as a read of every
// element.
const setSize = 50

func (w *Workload) set(p *Process) *history.Op {
	switch n := p.Rng.IntN(10); {
	case n < 7:
		set, e := w.pool.element(p.Rng, setSize)
		return w.pool.store(p.Rng, history.Add, element(set, e))
	case n < 9:
		k, _ := w.pool.take(p.Rng)
		return &history.Op{Kind: history.Get, Key: element(k.Name, 1+p.Rng.IntN(setSize))}
	default:
		k, _ := w.pool.take(p.Rng)
		return &history.Op{Kind: history.List, Key: k.Name + "/", Page: 1 + p.Rng.IntN(20)}
	}
}

// dirSize is the number of keys per prefix in the list workload.
const dirSize = 12

var elementMix = []choice{{12, history.Get}, {35, history.Put}, {15, history.Add}, {25, history.Del}}

func (w *Workload) list(p *Process) *history.Op {
	k, _ := w.pool.take(p.Rng)
	p.key = k
	some := func() string { return entry(k.Name, p.Rng.IntN(dirSize)) }
	if p.Rng.IntN(10) < 6 {
		kind := choose(p.Rng, elementMix)
		if kind.Stores() {
			return w.pool.store(p.Rng, kind, some())
		}
		return &history.Op{Kind: kind, Key: some()}
	}
	op := &history.Op{Kind: history.List, Key: k.Name + "/"}
	switch p.Rng.IntN(3) {
	case 0:
		op.Page = 1 + p.Rng.IntN(4)
	case 1:
		op.After = some()
		op.Limit = 1 + p.Rng.IntN(6)
	}
	return op
}

// locks returns the next operation of the lock workload, in which a process acquires a lock, holds
// it briefly and releases it. The process reads the lock after a write with an unknown outcome, and
// sometimes after a conflict.
func (w *Workload) locks(p *Process) *history.Op {
	switch {
	case p.checkHolder, p.version != 0 && p.Rng.IntN(3) == 0:
		return &history.Op{Kind: history.Get, Key: p.lock.Name}
	case p.version != 0:
		return &history.Op{Kind: history.Drop, Key: p.lock.Name, Expect: p.version}
	}
	p.lock, _ = w.pool.take(p.Rng)
	op := w.pool.store(p.Rng, history.Add, p.lock.Name)
	p.token = op.Value
	return op
}

func (w *Workload) observeLock(p *Process, op *history.Op) {
	w.pool.observe(p.lock, op)
	switch {
	case op.Kind == history.Add && op.Outcome == history.OK:
		p.version = op.Version
	case op.Kind == history.Add && op.Outcome == history.Conflict:
		p.version = 0
		p.checkHolder = p.Rng.IntN(2) == 0 // read after half of the conflicts to exercise gets
	case op.Kind == history.Get && op.Outcome == history.OK && op.Got == p.token:
		p.version, p.checkHolder = op.Version, false
	case op.Kind == history.Get && op.Outcome == history.Fail:
		// A failed get says nothing about who holds the lock.
	case op.Outcome == history.Unknown:
		p.version, p.checkHolder = 0, true
	case op.Kind == history.Drop && op.Outcome == history.Fail:
		// The release was not applied, so the lock is still held.
	default:
		p.version, p.checkHolder = 0, false
	}
}
