package nemesis

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/app/health"
)

const healthInterval = 250 * time.Millisecond

// awaitHealth polls the cluster's health, and reports whether want accepted its reasons in time.
func (r *Runner) awaitHealth(ctx context.Context, timeout time.Duration, want func([]health.Reason) bool) bool {
	for end := time.Now().Add(timeout); time.Now().Before(end) && pause(ctx, healthInterval); {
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
