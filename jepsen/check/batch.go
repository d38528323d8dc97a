package check

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/jepsen/history"
)

// Neither a batch nor a prefix delete is atomic, so each is checked as one operation for each key, which
// lasts as long as the whole call. A prefix delete that has succeeded makes each key absent at some
// point, whether or not the key existed. One that has failed may delete each key at any later time.

// splitWrites replaces each batch and prefix delete by its operations on single keys.
func splitWrites(ops []*history.Op) (out []*history.Op) {
	for _, op := range ops {
		if !op.Kind.WritesMany() {
			out = append(out, op)
		}
		for _, w := range op.Writes {
			one := *w
			one.ID = op.ID
			one.Process = op.Process
			one.Client = op.Client
			one.Call, one.Return = op.Call, op.Return
			one.Outcome = cmp.Or(w.Outcome, history.Unknown)
			out = append(out, &one)
		}
	}
	stored := map[string]bool{}
	for _, op := range out {
		if op.Kind.Stores() {
			stored[op.Key] = true
		}
	}
	keys := slices.Sorted(maps.Keys(stored))
	for _, op := range ops {
		if op.Kind != history.DeletePrefix {
			continue
		}
		for _, key := range withPrefix(keys, op.Key) {
			one := *op
			one.Key = key
			if op.Outcome != history.OK {
				one.Kind, one.Outcome = history.Del, history.Unknown
			}
			out = append(out, &one)
		}
	}
	return out
}

// withPrefix returns the keys that have a prefix. The keys must be sorted.
func withPrefix(keys []string, prefix string) []string {
	start, _ := slices.BinarySearch(keys, prefix)
	end := start
	for end < len(keys) && strings.HasPrefix(keys[end], prefix) {
		end++
	}
	return keys[start:end]
}

// batchedKeys returns the keys that any batch has written.
func batchedKeys(ops []*history.Op) map[string]bool {
	keys := map[string]bool{}
	for _, op := range ops {
		for _, w := range op.Writes {
			keys[w.Key] = true
		}
	}
	return keys
}

// checkBatches checks what the operations on single keys do not show.
func (x *keyedHistory) checkBatches(ops []*history.Op) {
	for _, op := range ops {
		switch {
		case op.Kind == history.Batch:
			x.checkOrder(op)
		case op.Kind == history.DeletePrefix && op.Outcome == history.OK:
			x.checkCount(op)
		}
	}
}

// checkOrder requires that a batch has applied the writes of each key in order.
func (x *keyedHistory) checkOrder(batch *history.Op) {
	latest := map[string]uint64{}
	for i, w := range batch.Writes {
		if w.Version == 0 {
			continue
		}
		if w.Version < latest[w.Key] || (w.Version == latest[w.Key] && w.Outcome == history.OK) {
			x.report(KindBatch, batch, w.Key, "write %d of operation %d has version %d, but an earlier write of the key saw %d",
				i, batch.ID, w.Version, latest[w.Key])
		}
		latest[w.Key] = w.Version
	}
}

// checkCount requires that a prefix delete has counted each key that it must have found, and no key
// that it cannot have found. The bounds are equal unless other writes of those keys overlap the call.
func (x *keyedHistory) checkCount(op *history.Op) {
	var least, most int64
	for _, name := range withPrefix(x.names, op.Key) {
		ops := x.keys[name].strong
		if staysDuring(op, ops, true) {
			least++
		}
		if !staysDuring(op, ops, false) {
			most++
		}
	}
	if op.Sum < least || op.Sum > most {
		x.report(KindBatch, op, op.Key, "operation %d counted %d deleted keys, want %d to %d", op.ID, op.Sum, least, most)
	}
}

// staysDuring reports whether a key's operations prove that it was present, or that it was absent,
// throughout a prefix delete, apart from the effect of that delete itself.
func staysDuring(call *history.Op, ops []*history.Op, present bool) bool {
	// The key was in that state at some time after known, and before the call. Every key begins absent.
	known, proven := int64(math.MinInt64), !present
	for _, op := range ops {
		if exists, ok := stateAfter(op); ok && exists == present && op.Return < call.Call {
			known, proven = max(known, op.Call), true
		}
	}
	mayChange := func(op *history.Op) bool {
		isCall := op.Kind == call.Kind && op.Process == call.Process && op.Call == call.Call
		if !op.Kind.Writes() || op.Kind.Stores() == present || isCall || op.Call > call.Return {
			return false
		}
		neverReturns := op.Outcome == history.Unknown && op.Version == 0
		mayApply := op.Outcome == history.OK || op.Outcome == history.Unknown
		return mayApply && (neverReturns || op.Return >= known)
	}
	return proven && !slices.ContainsFunc(ops, mayChange)
}

// stateAfter reports whether the key existed when op had taken effect, if op's result shows that.
func stateAfter(op *history.Op) (exists, known bool) {
	switch op.Outcome {
	case history.OK:
		return op.Kind == history.Get || op.Kind.Stores(), true
	case history.Absent:
		return false, true
	case history.Conflict:
		return op.Version != 0, true
	}
	return false, false
}
