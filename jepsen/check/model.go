package check

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"

	"github.com/kvd-io/kvd/jepsen/history"
)

// state is the model state of one key. After an indeterminate write (one whose client got no
// definite result), only a lower bound on the version is known until an operation observes it.
type state struct {
	value   uint64            // 0 if absent
	version uint64            // 0 if unknown or never written
	floor   uint64            // lower bound on the version
	lost    [lostKinds]uint16 // lost writes linearized so far, by kind; see input.turn
}

// is reports whether the key's current value could have version v. It also returns the state with
// the version set to v.
func (s state) is(v uint64) (state, bool) {
	if s.value == 0 || v == 0 {
		return s, false
	}
	if s.version != 0 {
		return s, s.version == v
	}
	return s.with(s.value, v, v), v >= s.floor
}

func (s state) with(value, version, floor uint64) state {
	s.value = value
	s.version = version
	s.floor = floor
	return s
}

// input is an operation on one key, as passed to Porcupine.
type input struct {
	*history.Op
	valueOf map[uint64]uint64 // maps each version to its value ID
	// turn is the position, from 1, of a lost write among those of its kind, and 0 for other
	// operations. A write is called lost if its outcome is unknown, no operation observed it, and
	// it is not conditional on a version.
	//
	// No operation can distinguish two lost writes of one kind, so the model accepts them only in
	// call order. This spares Porcupine from trying every subset of them.
	turn uint16
	// mayEvict means that the cluster may have deleted the key just before the operation.
	mayEvict bool
}

// Kinds of lost writes. See input.turn for the definition of a lost write.
const (
	lostAdd = iota
	lostPut
	lostDel
	lostKinds
)

// lostKind returns the kind of a lost write (see input.turn), or false if op is not one.
func lostKind(op *history.Op) (int, bool) {
	if op.Outcome != history.Unknown || op.Version != 0 {
		return 0, false
	}
	switch op.Kind {
	case history.Add:
		return lostAdd, true
	case history.Put:
		return lostPut, true
	case history.Del:
		return lostDel, true
	}
	return 0, false
}

// after returns the key's state after this write is applied. v is the version that the write
// created, or 0 if that is unknown.
func (in input) after(s state, v uint64) (state, bool) {
	value := uint64(0)
	if in.Kind.Stores() {
		value = in.Value
	}
	switch {
	case v != 0:
		return s.with(value, v, v), v > s.floor
	case in.Kind.Stores():
		return s.with(value, 0, s.floor+1), true // the write is a log entry, so the version must increase
	}
	return s.with(value, 0, s.floor), true // the delete may be a TTL expiry, which adds no log entry
}

// observe is like state.is but also fails if the history shows that version v belongs to another
// value. Otherwise, a write whose version is unknown could be given the version of a different
// write.
func (in input) observe(s state, v uint64) (state, bool) {
	if known, ok := in.valueOf[v]; ok && known != s.value {
		return s, false
	}
	return s.is(v)
}

// mayMatch reports whether the key may be at version e, as required by a conditional write whose
// outcome is unknown.
func (in input) mayMatch(s state, e uint64) bool {
	if known, ok := in.valueOf[e]; ok {
		return known == s.value && s.value != 0
	}
	_, ok := s.is(e)
	return ok
}

func step(st, inp, _ any) (bool, any) {
	s, in := st.(state), inp.(input)
	if kind, lost := lostKind(in.Op); lost && in.turn > 0 {
		if s.lost[kind]+1 != in.turn {
			return false, s
		}
		s.lost[kind]++
	}
	next, ok := apply(s, in)
	if in.mayEvict && (!ok || isLostAdd(in.Op)) {
		next, ok = apply(s.with(0, 0, s.floor), in)
	}
	return ok, next
}

func apply(s state, in input) (state, bool) {
	switch in.Outcome {
	case history.Absent: // a get or delete that found no key
		return s, s.value == 0
	case history.Conflict:
		if in.Version == 0 {
			return s, s.value == 0 && in.Kind != history.Add
		}
		if in.Kind != history.Add && in.Version == in.Expect {
			return s, false
		}
		return in.observe(s, in.Version)
	case history.OK:
		switch in.Kind {
		case history.Get:
			next, ok := s.is(in.Version)
			return next, ok && s.value == in.Got
		case history.Add:
			if s.value != 0 {
				return s, false
			}
		case history.Swap, history.Drop:
			if _, ok := in.observe(s, in.Expect); !ok {
				return s, false
			}
			s.floor = max(s.floor, in.Expect)
		case history.Del:
			if s.value == 0 {
				return s, false
			}
		case history.DeletePrefix: // valid whether or not the key exists
		}
		return in.after(s, in.Version)
	case history.Unknown:
		// If the version is known, a read observed the value, so the write was applied. Otherwise
		// it may never have been applied. An unconditional put needs no special case for that:
		// Porcupine can order it after all other operations, where it affects none of them.
		applies := true
		switch in.Kind {
		case history.Add:
			applies = s.value == 0
		case history.Del:
			applies = s.value != 0
		case history.Swap, history.Drop:
			applies = in.mayMatch(s, in.Expect)
		}
		if !applies {
			return s, in.Version == 0
		}
		return in.after(s, in.Version)
	}
	return s, false
}

var model = porcupine.Model{
	Init:              func() any { return state{} },
	Step:              step,
	DescribeOperation: func(in, _ any) string { return describe(in.(input).Op) },
	DescribeState: func(st any) string {
		s := st.(state)
		switch {
		case s.value == 0:
			return fmt.Sprintf("absent (above version %d)", s.floor)
		case s.version == 0:
			return fmt.Sprintf("value %d, version unknown, at least %d", s.value, s.floor)
		}
		return fmt.Sprintf("value %d, version %d", s.value, s.version)
	},
}

// describe formats an operation for display.
func describe(op *history.Op) string {
	call := string(op.Kind)
	if op.Consistency != "" {
		call = op.Consistency + " " + call
	}
	call += "(" + op.Key
	if op.Kind.Stores() {
		call += fmt.Sprintf(", value %d", op.Value)
	}
	if op.Expect != 0 {
		call += fmt.Sprintf(", if version %d", op.Expect)
	}
	call += ")"
	switch {
	case op.Corruption != "":
		return call + " -> CORRUPT: " + op.Corruption
	case op.Outcome == history.OK && op.Kind == history.Get:
		return fmt.Sprintf("%s -> value %d, version %d", call, op.Got, op.Version)
	case op.Outcome == history.OK && op.Kind.Writes():
		return fmt.Sprintf("%s -> version %d", call, op.Version)
	case op.Outcome == history.Conflict:
		return fmt.Sprintf("%s -> conflict with version %d", call, op.Version)
	}
	return call + " -> " + string(op.Outcome)
}

// operations converts one key's operations to Porcupine's format. Failed operations are omitted,
// and a write with an unknown outcome that no read observed is modeled as never returning.
func operations(ops []*history.Op, valueOf map[uint64]uint64) []porcupine.Operation {
	turns := turnsOf(ops)
	var out []porcupine.Operation
	for _, op := range ops {
		if op.Outcome == history.Fail || (op.Outcome == history.Unknown && !op.Kind.Writes()) {
			continue
		}
		in := input{Op: op, valueOf: valueOf, turn: turns[op]}
		o := porcupine.Operation{ClientId: op.Process, Input: in, Call: op.Call, Return: op.Return}
		if op.Outcome == history.Unknown && op.Version == 0 {
			o.Return = math.MaxInt64
		}
		out = append(out, o)
	}
	return out
}

// turnsOf numbers the lost writes (see input.turn) of each kind in the order in which they were
// called.
func turnsOf(ops []*history.Op) map[*history.Op]uint16 {
	var lost [lostKinds][]*history.Op
	for _, op := range ops {
		if kind, ok := lostKind(op); ok {
			lost[kind] = append(lost[kind], op)
		}
	}
	turns := map[*history.Op]uint16{}
	for _, ops := range lost {
		slices.SortStableFunc(ops, func(a, b *history.Op) int { return cmp.Compare(a.Call, b.Call) })
		for i, op := range ops {
			turns[op] = uint16(i + 1) // cannot overflow: a key gets only a few hundred operations
		}
	}
	return turns
}

// reduce removes redundant operations to shorten the search. A version is current for one
// contiguous interval, so among the read-only operations that observed it, only the first to return
// and the last to be called constrain the order.
func reduce(ops []porcupine.Operation) []porcupine.Operation {
	type observation struct{ version, value uint64 }
	what := func(op porcupine.Operation) (observation, bool) {
		in := op.Input.(input)
		switch {
		case in.Outcome == history.OK && in.Kind == history.Get:
			return observation{in.Version, in.Got}, true
		case in.Outcome == history.Conflict && in.Version != 0 && (in.Kind == history.Add || in.Version != in.Expect):
			return observation{in.Version, 0}, true
		}
		return observation{}, false
	}
	first, last := map[observation]int{}, map[observation]int{}
	for i, op := range ops {
		s, ok := what(op)
		if !ok {
			continue
		}
		if j, ok := first[s]; !ok || op.Return < ops[j].Return {
			first[s] = i
		}
		if j, ok := last[s]; !ok || op.Call > ops[j].Call {
			last[s] = i
		}
	}
	out := make([]porcupine.Operation, 0, len(ops))
	for i, op := range ops {
		if s, ok := what(op); !ok || first[s] == i || last[s] == i {
			out = append(out, op)
		}
	}
	return out
}
