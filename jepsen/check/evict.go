package check

import (
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"

	"github.com/kvd-io/kvd/jepsen/history"
)

// allowEvictions lets the model delete a key with history.EvictablePrefix at any time from the first
// fault on. Until then a miss is a violation, because the workload's values fit in the cache.
//
// An eviction is a delete: once an operation has found the key absent, no later one may find the value
// or conflict with its version. The model evicts only when an operation needs that, which loses no valid
// order, because nothing could have observed an earlier eviction.
func allowEvictions(ops []porcupine.Operation, faults []history.Fault) {
	for i, op := range ops {
		in := op.Input.(input)
		hasBegun := func(f history.Fault) bool { return f.Start <= op.Return }
		in.mayEvict = strings.HasPrefix(in.Key, history.EvictablePrefix) && slices.ContainsFunc(faults, hasBegun)
		ops[i].Input = in
	}
}

// isLostAdd reports whether op is a lost put-if-absent (see input.turn), which is valid with or without
// an eviction. The model assumes one, since Porcupine can order a write that had no effect last.
func isLostAdd(op *history.Op) bool {
	kind, lost := lostKind(op)
	return lost && kind == lostAdd
}
