package nemesis

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/jepsen/env"
	"github.com/kvd-io/kvd/jepsen/history"
)

const healthInterval = 250 * time.Millisecond

var errWrongHealth = errors.New("nemesis: the health report is wrong")

// checkHealth injects a fault, and records a violation if that returns errWrongHealth. A node that
// has stopped or is leaving the cluster is excused.
func checkHealth(ctx context.Context, n *env.Node, f *history.Fault, inject func() error) error {
	pid := n.PID()
	err := inject()
	stayed := pid != 0 && n.PID() == pid && !n.Leaving()
	if errors.Is(err, errWrongHealth) && stayed && ctx.Err() == nil {
		f.WrongHealth = err.Error()
	}
	return err
}

// awaitHealth polls the cluster's health, and reports whether want accepted its reasons in time.
func (r *Runner) awaitHealth(ctx context.Context, timeout time.Duration, want func([]health.Reason) bool) bool {
	for end := time.Now().Add(timeout); time.Now().Before(end) && syncutil.Sleep(ctx, healthInterval); {
		if reasons, err := r.Ctl.Health(); err == nil && want(reasons) {
			return true
		}
	}
	return false
}

// hasReason reports whether a reason has the given code, names the member and contains the text.
func hasReason(reasons []health.Reason, code health.Code, member uint64, text string) bool {
	return slices.ContainsFunc(reasons, func(r health.Reason) bool {
		return r.Code == code && slices.Contains(r.Nodes, member) && strings.Contains(r.Text, text)
	})
}
