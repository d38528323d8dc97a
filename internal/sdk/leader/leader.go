// Package leader delivers a request to a shard's leader. It is the only place in the client that
// decides whether, when and where such a request is repeated.
package leader

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

const (
	// maxRedirects is the number of redirects that are followed without a pause. It is limited
	// because nodes can point at each other during an election.
	maxRedirects = 2
	// HandoverTimeout is how long a call waits for a leader with a full disk to be replaced.
	HandoverTimeout = 10 * time.Second
)

// A Route is one request and what its sender knows about the shard's leader. The data client has
// that from its sessions, and the admin client only from earlier responses.
type Route interface {
	// Try sends the request to the likeliest leader, with a timeout that leaves time to try another
	// node. Its errors are classified as by conn.FromRPC.
	Try(ctx context.Context) error
	// Redirect makes the next Try go to the given node. It returns false if that node is unknown or
	// is the one that was just tried.
	Redirect(ctx context.Context, node uint64) bool
	// Reroute makes the next Try look for another leader.
	Reroute(ctx context.Context)
	// Permanent reports whether the latest Try's error rules out success on any node.
	Permanent(err error) bool
	// Wait pauses for at most d. cause is the latest Try's error, and the deadline of ctx is when the
	// call will give up.
	Wait(ctx context.Context, d time.Duration, cause error)
	// Abandon returns the error of a call whose context is done. last may be nil.
	Abandon(ctx context.Context, last error) error
}

// A Call holds the settings for delivering one request.
type Call struct {
	Op       string // names the operation in errors
	Backoff  *backoff.Backoff
	Overload *backoff.Backoff // if set, replaces Backoff while the leader is overloaded
}

// Run tries the route until it succeeds, fails for good or ctx is done. It never repeats a request
// that failed with kvd.ErrOutcomeUnknown; see conn.Idempotent. ctx must have a timeout.
func (c Call) Run(ctx context.Context, route Route) error {
	var last error
	var handoverEnd time.Time
	redirects := 0
	// Check before every attempt: a write sent after the deadline could still be applied.
	for ctx.Err() == nil {
		began := time.Now()
		err := route.Try(ctx)
		if err == nil {
			return nil
		}
		// An attempt that the deadline cut short says less than the refusal before it.
		cutShort := ctx.Err() != nil || conn.DeadlineReached(ctx, time.Since(began))
		refused := conn.Overloaded(last) || errors.Is(last, kvd.ErrReadOnly)
		if !cutShort || !refused {
			last = err
		}
		// Abandon may report that the request had no effect.
		if ctx.Err() != nil && !errors.Is(err, kvd.ErrOutcomeUnknown) {
			break
		}
		requested := conn.RetryAfter(err)
		mayHandOver := errors.Is(err, kvd.ErrReadOnly) && requested > 0
		if mayHandOver && handoverEnd.IsZero() {
			handoverEnd = time.Now().Add(HandoverTimeout)
		}
		hint := conn.LeaderHint(err)
		switch {
		case conn.Overloaded(err): // only the leader applies backpressure, so the route is still valid
			route.Wait(ctx, requested+cmp.Or(c.Overload, c.Backoff).Next(), err)
		case mayHandOver && time.Now().Before(handoverEnd):
			// Once another replica has taken over, this node redirects the call.
			handover, cancel := context.WithDeadline(ctx, handoverEnd)
			route.Wait(handover, requested, err)
			cancel()
		case isVerdict(err) || route.Permanent(err):
			return fmt.Errorf("%s: %w", c.Op, err)
		case hint != 0 && redirects < maxRedirects && route.Redirect(ctx, hint):
			redirects++
		default:
			redirects = 0
			route.Reroute(ctx)
			route.Wait(ctx, max(c.Backoff.Next(), requested), err)
		}
	}
	return route.Abandon(ctx, last)
}

// isVerdict reports whether err is the leader's answer, which no other node can improve on.
func isVerdict(err error) bool {
	return errors.Is(err, kvd.ErrOutcomeUnknown) ||
		errors.Is(err, kvd.ErrReadOnly) ||
		errors.Is(err, kvd.ErrExhausted)
}
