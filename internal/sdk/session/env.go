package session

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// Env is what the components of one client share: the configuration, the clock and the lifetime.
type Env struct {
	cfg       Config
	id        uint64
	steady    clock.Steady              // monotonic view of cfg.Clock
	namespace atomic.Pointer[Namespace] // set by the first session
	changed   syncutil.Notifier         // notified when a session or route changes

	ctx    context.Context // canceled by Cluster.Close
	cancel context.CancelFunc
	tasks  syncutil.Group
}

func newEnv(cfg Config) *Env {
	e := &Env{cfg: cfg, id: rand.Uint64(), steady: clock.NewSteady(cfg.Clock)}
	e.ctx, e.cancel = context.WithCancel(context.Background())
	return e
}

// Namespace returns the parameters of the namespace. The caller must not modify them.
func (e *Env) Namespace() *Namespace { return e.namespace.Load() }

// Config returns the configuration. The caller must not modify it.
func (e *Env) Config() *Config { return &e.cfg }

// ClientID returns a random number that identifies the client.
func (e *Env) ClientID() uint64 { return e.id }

// Changed returns a channel that is closed when a session or route next changes.
func (e *Env) Changed() <-chan struct{} { return e.changed.Changed() }

// Context returns a context that is done once Close has been called.
func (e *Env) Context() context.Context { return e.ctx }

// Tasks returns the group of background goroutines that Close waits for.
func (e *Env) Tasks() *syncutil.Group { return &e.tasks }

// Go runs f in one of the goroutines of Tasks. It returns false if the Cluster is closed.
func (e *Env) Go(f func()) bool { return e.tasks.Go(f) }

// Nanos returns a monotonic time in nanoseconds.
func (e *Env) Nanos() int64 { return e.steady.Nanos() }

// NanosAt converts t to the scale of Nanos.
func (e *Env) NanosAt(t time.Time) int64 { return e.steady.At(t) }

// WithDeadline applies CallTimeout if ctx has no deadline.
func (e *Env) WithDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return outage.WithTimeout(ctx, e.cfg.CallTimeout)
}

// maxFallbackTimeout is far longer than a shard takes to answer, and short enough not to delay a job.
const maxFallbackTimeout = time.Second

// WithFallbackTimeout limits the wait for something that the caller can also get in another way. It leaves
// at least half of the call's time for that.
func (e *Env) WithFallbackTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	left := e.cfg.CallTimeout
	if deadline, ok := ctx.Deadline(); ok {
		left = time.Until(deadline)
	}
	return context.WithTimeout(ctx, min(left/2, maxFallbackTimeout))
}

// AbortError returns the error for a call ended by its context or by Close.
func (e *Env) AbortError(ctx context.Context, op, why string, last error) error {
	switch err := ctx.Err(); {
	case e.ctx.Err() != nil:
		return fmt.Errorf("%s: %w", op, kvd.ErrClosed)
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("%s: %w", op, err)
	case conn.AwaitsRoom(last), errors.Is(last, kvd.ErrReadOnly):
		return conn.WithContextError(fmt.Errorf("%s: %w", op, last), err)
	case last != nil:
		return fmt.Errorf("%s: %w (%s): %w: %v", op, kvd.ErrUnavailable, why, context.DeadlineExceeded, last)
	default:
		return fmt.Errorf("%s: %w (%s): %w", op, kvd.ErrUnavailable, why, context.DeadlineExceeded)
	}
}

// Pause sleeps for d or until a session or route changes. It returns false if ctx is done or the
// Cluster is closed.
func (e *Env) Pause(ctx context.Context, d time.Duration) bool {
	changed := e.changed.Changed()
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-changed:
	case <-e.ctx.Done():
		return false
	case <-ctx.Done():
		return false
	}
	return true
}

// RPCTimeout doubles ConnectTimeout for each earlier timeout, so that a large value on a slow link
// eventually gets through.
func (e *Env) RPCTimeout(timeouts int) time.Duration {
	return e.cfg.ConnectTimeout << min(timeouts, 8)
}

// NewBackoff returns the default backoff for retrying a request to a shard.
func (e *Env) NewBackoff(shard uint32) *backoff.Backoff {
	return e.cfg.NewBackoff(uint64(shard), e.cfg.RetryMin, e.cfg.RetryMax)
}
