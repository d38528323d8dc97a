package check

import (
	"cmp"
	"maps"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
)

// checkCoordination checks counters and leased locks, and returns their number.
func (x *keyedHistory) checkCoordination(ops []*history.Op) int {
	byKey := map[string][]*history.Op{}
	for _, op := range ops {
		if op.Kind.Coordinates() && op.Outcome != history.Fail {
			byKey[op.Key] = append(byKey[op.Key], op)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		if ops := byKey[key]; ops[0].Kind == history.Lock {
			x.checkGrants(ops)
		} else {
			x.checkCounter(ops)
		}
	}
	return len(byKey)
}

// checkCounter checks the operations on a counter that only grows by one:
//
//   - No two increments return the same sum.
//   - An operation finds at least what any operation before it has left.
//   - No sum exceeds the number of increments that may be part of it.
//   - A wait returns a later version than it was given, and no later one than the next read.
func (x *keyedHistory) checkCounter(ops []*history.Op) {
	taken := map[int64]bool{}
	for _, op := range ops {
		if op.Outcome != history.OK {
			continue
		}
		var least, most int64
		for _, other := range ops {
			known := other.Outcome == history.OK
			if known && other.Return < op.Call {
				least = max(least, other.Sum)
			}
			if other.Kind == history.Increment && other.Call <= op.Return && (!known || other.Sum <= op.Sum) {
				most++
			}
		}
		if op.Kind == history.Increment {
			least++
			if taken[op.Sum] {
				x.report(KindCounter, op, op.Key, "two increments returned %d", op.Sum)
			}
			taken[op.Sum] = true
		}
		switch {
		case op.Corruption != "":
			x.report(KindTorn, op, op.Key, "operation %d read a corrupted value: %s", op.ID, op.Corruption)
		case op.Sum < least || op.Sum > most:
			x.report(KindCounter, op, op.Key, "operation %d returned %d, want %d to %d", op.ID, op.Sum, least, most)
		case op.Kind == history.Wait && (op.Version <= op.Expect || op.Version > op.Reread):
			x.report(KindWait, op, op.Key, "operation %d returned version %d between reads of versions %d and %d",
				op.ID, op.Version, op.Expect, op.Reread)
		}
	}
}

// checkGrants checks that no two processes were told at once that they held a lock, and that each got a
// higher fencing token than the one before.
func (x *keyedHistory) checkGrants(ops []*history.Op) {
	slices.SortFunc(ops, func(a, b *history.Op) int { return cmp.Compare(a.HeldFrom, b.HeldFrom) })
	for i, op := range ops[1:] {
		previous := ops[i]
		if op.HeldFrom < previous.HeldUntil {
			x.report(KindLock, op, op.Key, "operation %d got the lock while operation %d held it", op.ID, previous.ID)
		}
		if op.Token <= previous.Token {
			x.report(KindToken, op, op.Key, "operation %d got token %d after operation %d got %d",
				op.ID, op.Token, previous.ID, previous.Token)
		}
	}
}
