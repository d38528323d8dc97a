package check

import (
	"cmp"
	"maps"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/jepsen/history"
)

// A namespace that writes back promises that:
//
//  1. A read or a listing sees every change that was acknowledged before it.
//  2. A change appears in the origin only after every change that was acknowledged before its call.
//  3. After a flush, the origin has every change that was acknowledged before the flush's call.
//
// In each case, a later change of the same key can stand in for an earlier one. For jobs it follows
// that after every change of the origin:
//
//  4. Each marker has all its shards, and each job's latest step has its marker.

// A change is an attempt to give a key a value, or to delete it if the value is 0.
type change struct {
	key   string
	value uint64
	call  int64
	acked int64 // math.MaxInt64 if the outcome is unknown
}

// changes holds the changes of each key.
type changes map[string][]change

// changesOf returns the changes of a history with a writable namespace, which then has all of its keys.
func changesOf(ops []*history.Op) changes {
	all := changes{}
	if !slices.ContainsFunc(ops, func(op *history.Op) bool { return op.Kind.WritesBack() }) {
		return all
	}
	var singles []*history.Op
	for _, op := range ops {
		singles = append(singles, op.SingleKeyOps()...)
	}
	for _, op := range singles {
		if !op.Kind.Writes() || (op.Outcome != history.OK && op.Outcome != history.Unknown) {
			continue
		}
		acked := op.Return
		if op.Outcome == history.Unknown || op.Kind == history.Append { // other changes do not wait for a log
			acked = math.MaxInt64
		}
		all[op.Key] = append(all[op.Key], change{op.Key, op.Value, op.Call, acked})
		switch op.Kind {
		case history.Move:
			all[op.Source] = append(all[op.Source], change{op.Source, 0, op.Call, acked})
		case history.Rename: // it keeps a source that was overwritten
			all[op.Source] = append(all[op.Source], change{op.Source, 0, op.Call, math.MaxInt64})
		}
	}
	return all
}

// possible returns the values that a key may have had at some time between since and now.
func (all changes) possible(key string, since, now int64) []uint64 {
	return all.notReplaced(key, all.newestCall(key, since), now)
}

// newestCall returns the latest call of the key's changes that were acknowledged before a time.
func (all changes) newestCall(key string, before int64) int64 {
	newest := int64(math.MinInt64)
	for _, c := range all[key] {
		if c.acked < before {
			newest = max(newest, c.call)
		}
	}
	return newest
}

// notReplaced returns the values that a key may have now, given that a change with the call newest has
// taken effect. That change has replaced all that were acknowledged before its call.
func (all changes) notReplaced(key string, newest, now int64) []uint64 {
	var values []uint64
	if newest == math.MinInt64 {
		values = append(values, 0)
	}
	for _, c := range all[key] {
		if c.call <= now && c.acked >= newest {
			values = append(values, c.value)
		}
	}
	return values
}

// firstCall returns the time of the first attempt to give a key a value.
func (all changes) firstCall(key string, value uint64) (call int64, ok bool) {
	call = math.MaxInt64
	for _, c := range all[key] {
		if c.value == value {
			call = min(call, c.call)
		}
	}
	return call, call != math.MaxInt64
}

// checkWriteBack checks the operations on a namespace that writes back, and returns the number of
// keys that no other check has seen.
func (x *keyedHistory) checkWriteBack(ops []*history.Op) int {
	all := changesOf(ops)
	var events []*history.Op
	for _, op := range ops {
		switch {
		case !op.Kind.WritesBack() || op.Outcome == history.Fail:
		case op.Corruption != "":
			x.report(KindTorn, op, op.Key, "%s %d found a corrupted value: %s", op.Kind, op.ID, op.Corruption)
		case op.Kind == history.Arrive, op.Kind == history.Flush:
			events = append(events, op)
		case op.Kind == history.Survey:
			x.checkSurvey(op, all)
		case op.Kind == history.Load && !slices.Contains(all.possible(op.Key, op.Call, op.Return), op.Got):
			x.report(KindWriteBack, op, op.Key, "operation %d read value %d (0 is none), which the key did not have at the time",
				op.ID, op.Got)
		}
	}
	slices.SortStableFunc(events, func(a, b *history.Op) int { return cmp.Compare(a.Return, b.Return) })
	o := &replayedOrigin{
		keyedHistory: x,
		changes:      all,
		values:       map[string]uint64{},
		shown:        map[string]int64{},
		horizons:     map[string]*horizon{},
	}
	for _, op := range events {
		if op.Kind == history.Flush {
			o.advance(op, op.Key, op.Call)
		} else {
			o.arrive(op)
		}
	}
	maps.DeleteFunc(all, func(key string, _ []change) bool { return x.keys[key] != nil })
	return len(all)
}

func (x *keyedHistory) checkSurvey(op *history.Op, all changes) {
	for _, key := range op.Keys {
		if all[key] == nil {
			x.report(KindPhantom, op, key, "operation %d listed a key that was never written", op.ID)
		}
	}
	for key := range all {
		if !strings.HasPrefix(key, op.Key) {
			continue
		}
		listed := slices.Contains(op.Keys, key)
		if !slices.ContainsFunc(all.possible(key, op.Call, op.Return), func(v uint64) bool { return (v != 0) == listed }) {
			x.report(KindWriteBack, op, key, "the listing of operation %d is wrong about whether the key exists (listed: %t)",
				op.ID, listed)
		}
	}
}

// A replayedOrigin follows the changes of the origin.
type replayedOrigin struct {
	*keyedHistory
	changes  changes
	values   map[string]uint64
	shown    map[string]int64    // the latest call of a change that each key has shown
	horizons map[string]*horizon // by prefix: empty, or a job's directory
}

// A horizon is a time such that the origin must have all changes under a prefix that were
// acknowledged before it.
type horizon struct {
	time  int64
	ahead []change // acknowledged later, in that order
}

func (o *replayedOrigin) horizon(prefix string) *horizon {
	if o.horizons[prefix] == nil {
		h := &horizon{time: math.MinInt64}
		for key, changes := range o.changes {
			if strings.HasPrefix(key, prefix) {
				h.ahead = append(h.ahead, changes...)
			}
		}
		slices.SortFunc(h.ahead, func(a, b change) int { return cmp.Compare(a.acked, b.acked) })
		o.horizons[prefix] = h
	}
	return o.horizons[prefix]
}

// advance moves a horizon because of op, and checks the keys of the changes that it passes.
func (o *replayedOrigin) advance(op *history.Op, prefix string, to int64) {
	h := o.horizon(prefix)
	h.time = max(h.time, to)
	for len(h.ahead) > 0 && h.ahead[0].acked < h.time {
		o.checkKey(op, h.ahead[0].key)
		h.ahead = h.ahead[1:]
	}
}

func (o *replayedOrigin) checkKey(op *history.Op, key string) {
	since := max(o.horizon("").time, o.horizon(history.JobDirOf(key)).time)
	newest := o.changes.newestCall(key, since)
	if shown, ok := o.shown[key]; ok {
		newest = max(newest, shown)
	}
	if want := o.changes.notReplaced(key, newest, op.Return); !slices.Contains(want, o.values[key]) {
		o.report(KindWriteBack, op, key, "after %s %d of %q, the origin has value %d (0 is none), want one of %v",
			op.Kind, op.ID, op.Key, o.values[key], want)
	}
}

func (o *replayedOrigin) arrive(op *history.Op) {
	o.values[op.Key] = op.Got
	o.checkKey(op, op.Key)
	if call, ok := o.changes.firstCall(op.Key, op.Got); ok {
		o.shown[op.Key] = max(o.shown[op.Key], call)
		o.advance(op, "", call)
	}

	dir, _ := path.Split(op.Key)
	if step := o.values[dir+history.Marker]; step != 0 {
		for shard := range history.Shards {
			if key := history.ShardKey(dir, shard); o.values[key] != step {
				o.report(KindCheckpoint, op, key, "after change %d of %q, the origin has the marker without this shard",
					op.ID, op.Key)
			}
		}
	}
	job := history.JobDirOf(op.Key)
	if step := o.values[job+history.Latest]; step != 0 && o.values[history.StepDir(job, step)+history.Marker] != step {
		o.report(KindCheckpoint, op, job+history.Latest, "after change %d of %q, the origin lacks the latest step, %d",
			op.ID, op.Key, step)
	}
}
