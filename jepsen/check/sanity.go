package check

import (
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
)

// The kinds of findings.
const (
	KindSanity       = "impossible"      // results contradict each other
	KindTorn         = "torn"            // corrupted value
	KindDuplicate    = "applied twice"   // one write has two versions
	KindAborted      = "not applied"     // a rejected write was observed
	KindPhantom      = "phantom"         // value never written to the key
	KindFuture       = "future"          // value read before it was written
	KindLinearizable = "linearizability" // Porcupine found no valid order
	KindLock         = "lock"
	KindToken        = "fencing token"
	KindCounter      = "counter"
	KindWait         = "wait"
	KindList         = "list"
	KindBatch        = "batch"       // writes out of order, or a wrong count of deleted keys
	KindCompose      = "composition" // wrong contents after a copy, rename or append
	KindWriteBack    = "write-back"  // a reader or the origin missed an acknowledged change
	KindCheckpoint   = "checkpoint"  // the origin showed an incomplete checkpoint
	KindLeak         = "leak"        // chunks that no value uses
	KindRevision     = "revision"    // a reader did not get exactly its revision
	KindFreshness    = "freshness"   // a reader saw what the origin did not have recently enough
	KindHealth       = "health"      // the health report did not match a fault
)

// Finding is one violation.
type Finding struct {
	Kind string        `json:"kind"`
	Key  string        `json:"key"`
	Text string        `json:"text"`
	Ops  []*history.Op `json:"ops,omitempty"`
}

func (f Finding) String() string { return fmt.Sprintf("%s: %s: %s", f.Kind, f.Key, f.Text) }

func (x *keyedHistory) report(kind string, op *history.Op, key, format string, args ...any) {
	x.findings = append(x.findings,
		Finding{Kind: kind, Key: key, Text: fmt.Sprintf(format, args...), Ops: []*history.Op{op}})
}

// sanity checks reads of every consistency level against the writes.
func (x *keyedHistory) sanity() {
	// A version is a log index, so it identifies one write or one batch within a shard.
	type place struct {
		shard   uint32
		version uint64
	}
	owner := map[place]string{}
	for _, name := range x.names {
		k := x.keys[name]
		versionOf := map[uint64]uint64{}
		valueOf := map[uint64]uint64{}
		own := func(op *history.Op, version uint64) {
			at := place{k.shard, version}
			if other, ok := owner[at]; ok && other != name && (!x.batched[name] || !x.batched[other]) {
				x.report(KindSanity, op, name, "version %d of shard %d also belongs to a write to %s", version, k.shard, other)
			}
			owner[at] = name
		}
		bind := func(op *history.Op, value, version uint64) {
			own(op, version)
			if v, ok := versionOf[value]; ok && v != version {
				x.report(KindDuplicate, op, name, "value %d has version %d and version %d: one write was applied twice",
					value, v, version)
			}
			if w, ok := valueOf[version]; ok && w != value {
				x.report(KindSanity, op, name, "version %d belongs to both value %d and value %d", version, w, value)
			}
			versionOf[value], valueOf[version] = version, value
		}
		for _, op := range k.strong {
			if op.Kind.Stores() && op.Outcome == history.OK {
				bind(op, op.Value, op.Version)
			} else if op.Kind.Writes() && op.Version != 0 { // a delete or a conflict
				own(op, op.Version)
			}
		}
		for _, op := range slices.Concat(k.strong, k.weak) {
			if op.Kind == history.Get && op.Outcome == history.OK {
				x.checkValue(k, op, bind)
			}
		}
	}
}

func (x *keyedHistory) checkValue(k *key, op *history.Op, bind func(*history.Op, uint64, uint64)) {
	if op.Corruption != "" {
		x.report(KindTorn, op, k.name, "operation %d read a corrupted value: %s", op.ID, op.Corruption)
		return
	}
	w := x.written[op.Got]
	switch {
	case w == nil:
		x.report(KindPhantom, op, k.name, "operation %d found value %d, which was never written", op.ID, op.Got)
		return
	case w.Key != k.name:
		x.report(KindPhantom, op, k.name, "operation %d found value %d, which was written to %s", op.ID, op.Got, w.Key)
		return
	case w.Outcome != history.OK && w.Outcome != history.Unknown:
		x.report(KindAborted, op, k.name, "operation %d found value %d, "+
			"but its write (operation %d) was rejected with outcome %q", op.ID, op.Got, w.ID, w.Outcome)
	case w.Call > op.Return:
		x.report(KindFuture, op, k.name, "operation %d found value %d before it was written", op.ID, op.Got)
	}
	bind(op, op.Got, op.Version)
}
