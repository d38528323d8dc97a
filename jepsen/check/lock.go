package check

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/jepsen/history"
)

// LockPrefix marks keys used as locks. history.Add (put if absent) acquires a lock, and
// history.Drop (conditional delete) of the resulting version releases it.
const LockPrefix = "lock/"

// lockInterval is an interval during which a process definitely held a lock.
type lockInterval struct {
	from, to int64
	op       *history.Op
}

// locks reports overlapping lock holders. The linearizability check also finds these, but with a
// less specific message.
func (x *keyedHistory) locks() {
	for _, name := range x.names {
		if !strings.HasPrefix(name, LockPrefix) {
			continue
		}
		k := x.keys[name]
		ends := map[uint64]int64{} // by lock version, the time of the first attempt to release it
		for _, op := range k.strong {
			if op.Kind == history.Drop {
				if end, ok := ends[op.Expect]; !ok || op.Call < end {
					ends[op.Expect] = op.Call
				}
			}
		}
		var held []lockInterval
		for _, op := range k.strong {
			if op.Kind != history.Add || op.Outcome != history.OK {
				continue
			}
			h := lockInterval{op.Return, math.MaxInt64, op}
			if end, ok := ends[op.Version]; ok {
				h.to = end
			}
			held = append(held, h)
		}
		slices.SortFunc(held, func(a, b lockInterval) int { return cmp.Compare(a.from, b.from) })
		for i := 1; i < len(held); i++ {
			if a, b := held[i-1], held[i]; b.from < a.to {
				x.findings = append(x.findings, Finding{KindLock, name, fmt.Sprintf(
					"process %d acquired the lock (version %d) while process %d held it (version %d)",
					b.op.Process, b.op.Version, a.op.Process, a.op.Version), []*history.Op{a.op, b.op}})
			}
		}
	}
}
