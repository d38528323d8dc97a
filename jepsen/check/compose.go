package check

import (
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
)

// A composed value is a sequence of pieces, each written by one put or append, and carries the ID of
// the write that produced it. That splits the check in two. With each write seen as a put of its ID,
// every key must be a linearizable register. The pieces of each write must then follow from those
// of the version that it copied or extended.

// asRegisterOps replaces each copy, rename and append by a put. A rename also yields a delete of its
// source. The outcome of that delete is unknown, because a rename keeps a source that was
// overwritten in the meantime.
func asRegisterOps(ops []*history.Op) []*history.Op {
	var out []*history.Op
	for _, op := range ops {
		if !op.Kind.Derives() {
			out = append(out, op)
			continue
		}
		put := *op
		put.Kind = history.Put
		put.Expect = 0
		out = append(out, &put)
		if op.Kind != history.Rename || op.Outcome == history.Fail {
			continue
		}
		del := history.Op{
			ID:      op.ID,
			Process: op.Process,
			Client:  op.Client,
			Call:    op.Call,
			Return:  op.Return,
			Kind:    history.Del,
			Key:     op.Source,
			Expect:  op.Expect,
			Outcome: history.Unknown,
		}
		if op.Expect != 0 {
			del.Kind = history.Drop
		}
		out = append(out, &del)
	}
	return out
}

// contents maps the ID of a write to the pieces of the value that it produced, where they are known.
type contents map[uint64][]uint64

// checkComposed checks the pieces of every composed value that was read.
func (x *keyedHistory) checkComposed(ops []*history.Op) {
	known := contents{}
	for _, op := range ops {
		if op.Composed() && op.Kind == history.Put {
			known[op.Value] = []uint64{op.Value}
		}
	}
	for _, op := range ops {
		if !op.Composed() || op.Kind != history.Get || op.Outcome != history.OK || op.Corruption != "" {
			continue
		}
		if want, ok := known[op.Got]; ok && !slices.Equal(op.Pieces, want) {
			x.report(KindCompose, op, op.Key, "operation %d found pieces %v in value %d, want %v",
				op.ID, op.Pieces, op.Got, want)
		}
		known[op.Got] = op.Pieces
	}
	for _, op := range ops {
		if op.Kind == history.Rename && op.Outcome == history.OK && op.Expect != 0 {
			x.checkSourceGone(op)
		}
		if _, read := known[op.Value]; !read {
			continue
		}
		switch op.Kind {
		case history.Append:
			x.checkAppend(op, known)
		case history.Copy, history.Rename:
			x.checkCopy(op, known)
		}
	}
}

// checkCopy checks that a copy or rename has the pieces of some version of its source.
func (x *keyedHistory) checkCopy(op *history.Op, known contents) {
	source := x.key(op.Source, 0)
	for _, w := range source.strong {
		if !mayHaveStored(w, op.Return) || (op.Expect != 0 && w.Version != op.Expect) {
			continue
		}
		if pieces, ok := known[w.Value]; !ok || slices.Equal(pieces, known[op.Value]) {
			return
		}
	}
	x.report(KindCompose, op, op.Key, "%s %d produced pieces %v, which %s never had at the required version",
		op.Kind, op.ID, known[op.Value], op.Source)
}

// checkAppend checks that an append added its piece to the immediately preceding version of its key.
func (x *keyedHistory) checkAppend(op *history.Op, known contents) {
	pieces := known[op.Value]
	if len(pieces) == 0 || slices.Index(pieces, op.Value) != len(pieces)-1 {
		x.report(KindCompose, op, op.Key, "append %d produced pieces %v, want piece %d once, at the end",
			op.ID, pieces, op.Value)
		return
	}
	base := pieces[:len(pieces)-1]

	k := x.keys[op.Key]
	i := slices.IndexFunc(k.versions, func(w write) bool { return w.op.Value == op.Value })
	if i < 0 {
		return // the value was found under another key, which checkValue has reported
	}
	var before []uint64
	if i > 0 && k.versions[i-1].op.Kind.Stores() {
		var ok bool
		if before, ok = known[k.versions[i-1].op.Value]; !ok {
			return
		}
	}
	// A write with an unknown version may have come between the two.
	intervenes := func(w *history.Op) bool {
		if w.Outcome != history.Unknown || w.Version != 0 {
			return false
		}
		return w.Kind.Stores() || len(base) == 0
	}
	if !slices.Equal(base, before) && !slices.ContainsFunc(k.strong, intervenes) {
		x.report(KindCompose, op, op.Key, "append %d extended pieces %v, but the previous version had %v",
			op.ID, base, before)
	}
}

// checkSourceGone checks that no read finds the version that a completed rename has moved.
func (x *keyedHistory) checkSourceGone(rename *history.Op) {
	for _, op := range x.key(rename.Source, 0).strong {
		if op.Kind == history.Get && op.Outcome == history.OK && op.Version == rename.Expect && op.Call > rename.Return {
			x.report(KindCompose, op, op.Key, "operation %d found version %d after rename %d had moved it",
				op.ID, op.Version, rename.ID)
		}
	}
}

// mayHaveStored reports whether w is a write that may have stored a value by the given time.
func mayHaveStored(w *history.Op, by int64) bool {
	return w.Kind.Stores() && w.Outcome != history.Fail && w.Call <= by
}
