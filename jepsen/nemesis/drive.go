package nemesis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/faults"
)

// driveFaults gives the fault to inject for each kind, and the word by which health must report it.
var driveFaults = map[string]struct {
	fault  faultfs.Fault
	report string
}{
	DriveHang:  {faultfs.Hung, "stalled"},
	DriveSlow:  {faultfs.Slow, "slow"},
	DriveFull:  {faultfs.Full, "full"},
	DriveFail:  {faultfs.Broken, "failing"},
	DriveWrong: {faultfs.Wrong, "corrupt"},
}

// driveTimeout is the time for health to reflect a change. It covers the longest delay between two
// probes of a drive.
const driveTimeout = 45 * time.Second

// drive injects a fault into a node's cache drive. Health must report it with the right cause, and
// stop reporting it once it is cleared.
func (r *Runner) drive(ctx context.Context, e Event, n *env.Node, f *history.Fault) error {
	reports := func(cause string) func([]health.Reason) bool {
		return func(reasons []health.Reason) bool {
			return hasReason(reasons, health.DriveFailing, n.Member(), "which is "+cause)
		}
	}
	inject := func(kind string) error {
		if _, err := sendCommand(ctx, n, faults.Config{Drive: driveFaults[kind].fault}); err != nil {
			return err
		}
		if !r.awaitHealth(ctx, driveTimeout, reports(driveFaults[kind].report)) {
			return fmt.Errorf("%w: it does not show node %d's cache drive as %s", errWrongHealth, n.ID, driveFaults[kind].report)
		}
		return nil
	}
	began := time.Now()
	var err error
	if e.Kind == DriveWrong {
		// The workload may find all its data in memory. Make the node probe the drive, which reads it.
		err = inject(DriveFail)
	}
	if err == nil {
		err = inject(e.Kind)
	}
	if err == nil {
		f.Detail += fmt.Sprintf("reported after %.1f s", time.Since(began).Seconds())
		syncutil.Sleep(ctx, e.For)
	}
	_, clearErr := clearFaults(ctx, n)
	if err := errors.Join(err, clearErr); err != nil {
		return err
	}
	recovered := r.awaitHealth(ctx, driveTimeout, func(reasons []health.Reason) bool { return !reports("")(reasons) })
	if !recovered && ctx.Err() == nil {
		return fmt.Errorf("%w: node %d's cache drive does not return to use", errWrongHealth, n.ID)
	}
	f.Seen = true
	return nil
}
