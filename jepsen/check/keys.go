package check

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/jepsen/history"
)

// write is a write operation and the version it created.
type write struct {
	op      *history.Op
	version uint64 // 0 if unknown
}

// key holds all operations on one key.
type key struct {
	name  string
	shard uint32
	first int64 // call time of the first write, or 0
	// strong holds the linearizable operations, with List and GetMany split into single gets. weak
	// holds stale reads.
	strong, weak []*history.Op
	// versions holds the writes with a known version, sorted by version.
	versions []write
	valueOf  map[uint64]uint64 // maps each version to its value ID
}

// keyedHistory groups a history by key and infers the outcome of writes from reads.
type keyedHistory struct {
	keys     map[string]*key
	names    []string               // sorted
	written  map[uint64]*history.Op // the write that stored each value
	reached  map[uint32][]milestone // by shard, sorted by log index
	batched  map[string]bool        // the keys that may share versions with each other
	findings []Finding
}

// milestone records a time by which a shard's log had reached an index, as proven by a linearizable
// operation that returned that index or a later one.
type milestone struct {
	index uint64
	at    int64
}

func groupByKey(h *history.History) *keyedHistory {
	x := &keyedHistory{keys: map[string]*key{}, written: map[uint64]*history.Op{}, batched: batchedKeys(h.Ops)}
	ops := slices.DeleteFunc(asRegisterOps(splitWrites(h.Ops)), func(op *history.Op) bool {
		return op.Kind.Cached() || op.Kind.Coordinates()
	})
	for _, op := range ops {
		if op.Kind.Writes() {
			if k := x.key(op.Key, op.Shard); k.first == 0 || op.Call < k.first {
				k.first = op.Call
			}
			if op.Kind.Stores() {
				x.written[op.Value] = op
			}
		}
	}
	for _, op := range ops {
		x.add(op)
	}
	x.names = slices.Sorted(maps.Keys(x.keys))
	x.sanity()
	x.buildMilestones()
	x.resolve()
	return x
}

func (x *keyedHistory) key(name string, shard uint32) *key {
	k := x.keys[name]
	if k == nil {
		k = &key{name: name, valueOf: map[uint64]uint64{}}
		x.keys[name] = k
	}
	if shard != 0 {
		k.shard = shard
	}
	return k
}

func (x *keyedHistory) add(op *history.Op) {
	switch op.Kind {
	case history.List:
		x.addList(op)
	case history.Many:
		if op.Outcome == history.OK && len(op.Items) < len(op.Keys) {
			x.report(KindSanity, op, op.Keys[len(op.Items)], "GetMany of %d keys returned %d results",
				len(op.Keys), len(op.Items))
		}
		for i, it := range op.Items {
			if op.Outcome != history.OK || it.Failed {
				continue
			}
			one := asGet(op, it)
			if it.Got == 0 && it.Corruption == "" {
				one.Outcome = history.Absent
			}
			if i >= len(op.Keys) || op.Keys[i] != it.Key {
				x.report(KindSanity, op, it.Key, "GetMany result %d is for the wrong key", i)
			}
			x.place(one)
		}
	default:
		x.place(op)
	}
}

// asGet returns one result of a List or a Many as a get that lasts as long as the whole call.
func asGet(op *history.Op, it history.Item) *history.Op {
	get := *op
	get.Kind = history.Get
	get.Key = it.Key
	get.Keys = nil
	get.Items = nil
	get.After = ""
	get.Got = it.Got
	get.Version = it.Version
	get.Corruption = it.Corruption
	get.Shard = it.Shard
	return &get
}

func (x *keyedHistory) place(op *history.Op) {
	k := x.key(op.Key, op.Shard)
	if op.Consistency == "" {
		k.strong = append(k.strong, op)
	} else {
		k.weak = append(k.weak, op)
	}
}

// addList models a List call as one get per key in its range, each lasting as long as the whole
// call. This is valid because each page is linearizable. A key that the result omits counts as a
// get that found no value.
func (x *keyedHistory) addList(op *history.Op) {
	if op.Outcome != history.OK {
		return // a partial list is ignored, like a failed read
	}
	last := op.After
	seen := map[string]bool{}
	for _, it := range op.Items {
		if !strings.HasPrefix(it.Key, op.Key) || (op.After != "" && it.Key <= op.After) {
			x.report(KindList, op, it.Key, "list of %q after %q returned out-of-range key %q", op.Key, op.After, it.Key)
		}
		if it.Key <= last {
			x.report(KindList, op, it.Key, "list of %q returned %q after %q: out of order or duplicated", op.Key, it.Key, last)
		}
		last = it.Key
		seen[it.Key] = true
		x.place(asGet(op, it))
	}
	if op.Limit > 0 && len(op.Items) > op.Limit {
		x.report(KindList, op, op.Key, "list of %q returned %d keys, exceeding the limit of %d",
			op.Key, len(op.Items), op.Limit)
	}
	whole := op.Limit == 0 || len(op.Items) < op.Limit
	for name, k := range x.keys {
		inRange := strings.HasPrefix(name, op.Key) && (op.After == "" || name > op.After) && (whole || name <= last)
		if !inRange || seen[name] || k.first > op.Return {
			continue
		}
		one := asGet(op, history.Item{Key: name, Shard: k.shard})
		one.Outcome = history.Absent
		x.place(one)
	}
}

// buildMilestones records when each shard's log reached each index. It ignores stale
// reads because a follower may make an entry visible to readers before the leader does.
func (x *keyedHistory) buildMilestones() {
	x.reached = map[uint32][]milestone{}
	for _, k := range x.keys {
		for _, op := range k.strong {
			if op.Version != 0 && op.Corruption == "" && (op.Outcome == history.OK || op.Outcome == history.Conflict) {
				x.reached[k.shard] = append(x.reached[k.shard], milestone{op.Version, op.Return})
			}
		}
	}
	for _, list := range x.reached {
		slices.SortFunc(list, func(a, b milestone) int { return cmp.Compare(a.index, b.index) })
		for i := len(list) - 2; i >= 0; i-- {
			list[i].at = min(list[i].at, list[i+1].at)
		}
	}
}

// reachedBy returns a time by which the shard's log had reached the given index, or MaxInt64 if
// unknown.
func (x *keyedHistory) reachedBy(shard uint32, index uint64) int64 {
	list := x.reached[shard]
	i, _ := slices.BinarySearchFunc(list, index, func(r milestone, v uint64) int { return cmp.Compare(r.index, v) })
	if i == len(list) {
		return math.MaxInt64
	}
	return list[i].at
}

// resolve infers the versions of writes with an unknown outcome from the reads that observed them,
// and sorts the writes by version.
func (x *keyedHistory) resolve() {
	for _, name := range x.names {
		k := x.keys[name]
		seenAt := map[uint64]uint64{} // maps each value ID to the version at which it was read
		for _, op := range slices.Concat(k.strong, k.weak) {
			if op.Kind == history.Get && op.Outcome == history.OK && op.Corruption == "" {
				seenAt[op.Got] = op.Version
				k.valueOf[op.Version] = op.Got
			}
		}
		for i, op := range k.strong {
			if !op.Kind.Writes() {
				continue
			}
			v := uint64(0)
			switch op.Outcome {
			case history.OK:
				v = op.Version
			case history.Unknown:
				if op.Kind.Stores() {
					v = seenAt[op.Value]
				}
				if v != 0 {
					known := *op // copy, to leave the history unmodified
					// The write is log entry v, so it had taken effect by the time any client
					// observed index v or later. Use that time as its return time.
					known.Version = v
					known.Return = x.reachedBy(k.shard, v)
					k.strong[i] = &known
				}
			}
			if v != 0 {
				k.versions = append(k.versions, write{op, v})
				if op.Kind.Stores() {
					k.valueOf[v] = op.Value
				}
			}
		}
		slices.SortFunc(k.versions, func(a, b write) int { return cmp.Compare(a.version, b.version) })
	}
}
