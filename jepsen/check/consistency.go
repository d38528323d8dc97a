package check

import (
	"cmp"
	"container/heap"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
)

// Session and stale reads are checked by version, which is an index in the shard's log. A session
// read must reflect the highest index that its client had observed on any key of the shard when the
// read began.

// scope identifies one client's session on one shard.
type scope struct {
	client string
	shard  uint32
}

// checkWeakReads checks all session and stale reads.
func (x *index) checkWeakReads() {
	ops := map[scope][]*history.Op{}
	for _, name := range x.names {
		k := x.keys[name]
		if k.shard == 0 {
			continue
		}
		for _, op := range slices.Concat(k.strong, k.weak) {
			if op.Corruption == "" && op.Outcome != history.Fail {
				ops[scope{op.Client, k.shard}] = append(ops[scope{op.Client, k.shard}], op)
			}
		}
	}
	for _, list := range ops {
		x.checkSession(list)
	}
}

// checkSession checks one client's operations on one shard. A read is constrained only by
// operations that returned before it was called.
func (x *index) checkSession(ops []*history.Op) {
	slices.SortStableFunc(ops, func(a, b *history.Op) int { return cmp.Compare(a.Call, b.Call) })
	var known uint64
	var ends completionHeap
	for _, op := range ops {
		for len(ends) > 0 && ends[0].at < op.Call {
			known = max(known, heap.Pop(&ends).(completion).index)
		}
		shows := op.Version
		if op.Kind == history.Get && op.Consistency != "" {
			shows = x.checkRead(op, known)
		}
		if op.Outcome != history.Unknown {
			heap.Push(&ends, completion{op.Return, shows})
		}
	}
}

// checkRead checks a session or stale read. The known argument is the highest log index that the
// client had observed before the read. checkRead returns the log index that the client observed
// through this read.
func (x *index) checkRead(op *history.Op, known uint64) uint64 {
	if op.Consistency == "stale" {
		// A stale read may return any committed state. If it finds no value, it reveals no log index.
		if op.Outcome == history.OK {
			return op.Version
		}
		return 0
	}
	k := x.keys[op.Key]
	must := k.at(known)
	if op.Outcome == history.OK {
		if must != nil && op.Version < must.version {
			x.findings = append(x.findings, Finding{KindSession, op.Key, fmt.Sprintf(
				"operation %d of client %s returned version %d, want version %d or newer (the client had observed index %d)",
				op.ID, op.Client, op.Version, must.version, known), []*history.Op{must.op, op}})
		}
		return op.Version
	}
	if op.Outcome != history.Absent {
		return 0
	}
	since, ok := k.absentSince(known, op.Return)
	if !ok {
		x.findings = append(x.findings, Finding{KindSession, op.Key, fmt.Sprintf(
			"operation %d of client %s found no value, but version %d existed at index %d and was not deleted",
			op.ID, op.Client, must.version, known), []*history.Op{must.op, op}})
	}
	return since
}

// absentSince returns the earliest log index at which the key may have been absent. The need
// argument is a lower bound on that index. Only deletes that had started by the given time are
// considered.
func (k *key) absentSince(need uint64, before int64) (uint64, bool) {
	w := k.at(need)
	if w == nil || !w.op.Kind.Stores() {
		return need, true
	}
	for _, del := range k.openDels {
		if del.Call <= before {
			return need, true
		}
	}
	for _, later := range k.versions {
		if later.version > need && !later.op.Kind.Stores() && later.op.Call <= before {
			return later.version, true
		}
	}
	return 0, false
}

// completion records when an operation returned.
type completion struct {
	at    int64
	index uint64 // log index that the client observed through the operation
}

type completionHeap []completion

func (e completionHeap) Len() int           { return len(e) }
func (e completionHeap) Less(i, j int) bool { return e[i].at < e[j].at }
func (e completionHeap) Swap(i, j int)      { e[i], e[j] = e[j], e[i] }
func (e *completionHeap) Push(v any)        { *e = append(*e, v.(completion)) }
func (e *completionHeap) Pop() any {
	old := *e
	v := old[len(old)-1]
	*e = old[:len(old)-1]
	return v
}
