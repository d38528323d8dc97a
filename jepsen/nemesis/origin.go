package nemesis

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// originFaults gives the failure to inject for each kind, and the words by which health must report it.
var originFaults = map[string]struct {
	failure s3test.Failure
	report  string
}{
	OriginHang:   {s3test.Stall, "no response"},
	OriginReset:  {s3test.Reset, "the network between"},
	OriginDeny:   {s3test.Expired, "credentials"},
	OriginGarble: {s3test.Malformed, "check that the endpoint"},
	OriginOutage: {s3test.Unavailable, "HTTP 503"},
}

// originTimeout is the time for health to reflect a change. A node notices a fault only once the
// workload makes it read the origin.
const originTimeout = 45 * time.Second

// origin breaks the origin for a node or, in an outage, for all. Health must report a node with the
// right cause, and stop doing so once the fault is cleared.
func (r *Runner) origin(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	targets := []*env.Node{n}
	if e.Kind == OriginOutage {
		targets = r.Env.Nodes
	}
	set := func(faults s3test.Faults) {
		for _, n := range targets {
			r.Origins[n.ID].SetFaults(faults)
		}
	}
	reports := func(reasons []health.Reason, text string) bool {
		return slices.ContainsFunc(targets, func(n *env.Node) bool {
			return hasReason(reasons, health.OriginFailing, n.Member(), text)
		})
	}
	failed := func() (total int64) {
		for _, n := range targets {
			total += r.Origins[n.ID].Counts().Failed
		}
		return total
	}

	fault := originFaults[e.Kind]
	failedBefore := failed()
	began := time.Now()
	set(s3test.Faults{Failure: fault.failure})
	shown := func(reasons []health.Reason) bool { return reports(reasons, fault.report) }
	reported := r.awaitHealth(ctx, originTimeout, shown)
	struck := failed() != failedBefore
	if !reported && struck { // the first request may have failed only now
		reported = r.awaitHealth(ctx, originTimeout, shown)
	}
	if reported {
		f.Detail += fmt.Sprintf("reported after %.1f s", time.Since(began).Seconds())
		syncutil.Sleep(ctx, e.For)
	}
	set(s3test.Faults{})
	if !reported {
		if ctx.Err() != nil || !struck {
			return nil // the fault has had no effect
		}
		return fmt.Errorf("%w: it does not show %s on node %d", errWrongHealth, e.Kind, n.ID)
	}
	recovered := r.awaitHealth(ctx, originTimeout, func(reasons []health.Reason) bool {
		return !reports(reasons, fault.report)
	})
	if !recovered && ctx.Err() == nil {
		return fmt.Errorf("%w: it still shows %s on node %d after it has ended", errWrongHealth, e.Kind, n.ID)
	}
	f.Seen = true
	return nil
}
