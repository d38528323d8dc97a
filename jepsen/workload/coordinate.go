package workload

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
)

// LockTTL is the --lock-ttl of the coordinate workload. It is shorter than most faults.
const LockTTL = time.Second

// leasedLocks is the number of locks in the coordinate workload.
const leasedLocks = 6

var coordinateMix = []choice{{62, history.Increment}, {20, history.Count}, {8, history.Wait}, {10, history.Lock}}

// coordinate generates an operation of the "coordinate" workload, which uses counters, waits and leased locks.
func (w *Workload) coordinate(p *Process) *history.Op {
	kind := choose(p.Rng, coordinateMix)
	if kind != history.Lock {
		return w.on(p, kind)
	}
	op := &history.Op{Kind: kind, Key: fmt.Sprint("leased/", p.Rng.IntN(leasedLocks)), Duration: 10 * time.Millisecond}
	if p.Rng.IntN(20) == 0 {
		op.Duration = 4 * LockTTL // long enough to be cut off and replaced
	}
	return op
}
