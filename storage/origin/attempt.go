package origin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	// An attempt has stalled if it receives less than progressBytes in stallTimeout. The total time
	// is not limited, so a slow transfer still completes.
	stallTimeout  = 10 * time.Second
	progressBytes = 64 << 10
	// Some stores take much longer to fill a page of a listing. The timeout for that starts at
	// stallTimeout and doubles whenever a page exceeds it, at most maxListDoublings times.
	maxListDoublings = 3

	// A request fails once it has had minAttempts and been failing for outageAfter.
	minAttempts = 4
	minBackoff  = 40 * time.Millisecond
	maxBackoff  = 750 * time.Millisecond
)

var errStalled = fmt.Errorf("%w: no response; check the network or mount between the node and the origin",
	ErrUnavailable)

// An operation is a call of a driver.
type operation struct {
	call    func(context.Context) error
	timeout time.Duration
}

// request makes a request about one object.
func (o *Origin) request(ctx context.Context, key string, call func(context.Context) error) error {
	if err := checkKeyOrMarker(key); err != nil {
		return err
	}
	probe := func(ctx context.Context) error {
		err := o.readStart(ctx, key)
		// A store may reject one key only. That is no fault if it still serves another.
		rejected := IsFault(err) && !errors.Is(err, ErrUnavailable)
		if served := o.served.Load(); rejected && served != nil {
			return o.readStart(ctx, *served)
		}
		return err
	}
	err := o.retry(ctx, key, operation{call, stallTimeout}, operation{probe, stallTimeout})
	if err == nil {
		o.served.Store(&key)
	}
	return err
}

// readStart makes one attempt to read the start of an object, and discards the data.
func (o *Origin) readStart(ctx context.Context, key string) error {
	_, body, err := o.driver.Read(ctx, Range{Key: key, Length: progressBytes})
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(io.Discard, body)
	return err
}

// requestPage requests a page of a listing.
func (o *Origin) requestPage(
	ctx context.Context, prefix string, fetch func(context.Context) (Page, error),
) (Page, error) {
	var page Page
	call := func(attemptCtx context.Context) (err error) {
		doublings := min(o.listStalls.Load(), maxListDoublings)
		watchdogOf(attemptCtx).setTimeout(stallTimeout << doublings)
		page, err = fetch(attemptCtx)
		if stalled := attemptCtx.Err() != nil && ctx.Err() == nil; stalled {
			o.listStalls.CompareAndSwap(doublings, doublings+1)
		}
		return err
	}
	probe := func(ctx context.Context) error {
		_, err := fetch(ctx)
		return err
	}
	err := o.retry(ctx, prefix, operation{call, stallTimeout}, operation{probe, stallTimeout << maxListDoublings})
	return page, err
}

type retryPolicyKey struct{}

// WithRetryPolicy returns a context whose requests are retried through an outage for as long as wait
// returns true. Its arguments are how long the request has been failing, and why. It is for
// callers that would lose work by failing, such as a long listing.
func WithRetryPolicy(ctx context.Context, wait func(failing time.Duration, err error) bool) context.Context {
	return context.WithValue(ctx, retryPolicyKey{}, wait)
}

// retry repeats op while the origin is briefly unavailable. The probe tests whether op would succeed,
// and may run after retry has returned.
func (o *Origin) retry(ctx context.Context, key string, op, probe operation) error {
	attempt := func() error { return o.attempt(ctx, key, op, probe) }
	return repeat(ctx, attempt, func() bool { return o.outage(key, probe) != nil })
}

// jitter returns a number in [0, 1). It is seeded with the time, whose nanoseconds differ between callers
// unless the clock is simulated, so that a simulation can be replayed.
func jitter() float64 {
	seed := uint64(time.Now().Nanosecond())
	return rand.New(rand.NewPCG(seed, 0)).Float64()
}

// repeat makes attempts, with jittered exponential backoff, for as long as they fail with
// ErrUnavailable and no outage has begun. It never repeats a write whose outcome is unknown.
func repeat(ctx context.Context, attempt func() error, inOutage func() bool) error {
	var firstFailure time.Time
	delay := backoff.Backoff{Min: minBackoff, Max: maxBackoff, Jitter: jitter}
	for attempts := 1; ; attempts++ {
		err := attempt()
		if !errors.Is(err, ErrUnavailable) || errors.Is(err, ErrUncertain) {
			return err
		}
		if attempts == 1 {
			firstFailure = time.Now()
		}
		failing := time.Since(firstFailure)
		if inOutage() || (attempts >= minAttempts && failing >= outageAfter) {
			wait, hasPolicy := ctx.Value(retryPolicyKey{}).(func(time.Duration, error) bool)
			if !hasPolicy || !wait(failing, err) {
				return err
			}
		}
		if !syncutil.Sleep(ctx, delay.Next()) {
			return fmt.Errorf("%w (%w)", err, ctx.Err())
		}
	}
}

// attempt waits for its turn, runs op once, and reports the outcome to the throttle and the monitor.
func (o *Origin) attempt(ctx context.Context, key string, op, probe operation) error {
	if err := o.outage(key, probe); err != nil {
		return err
	}
	ticket, err := o.partitions.acquire(ctx, readRequest, key)
	if err != nil {
		return err
	}
	// An outage may have begun in the meantime. This check empties the queue.
	if err := o.outage(key, probe); err != nil {
		o.partitions.release(ticket, context.Canceled, timing{})
		return err
	}
	o.monitor.begin()
	took, err := op.run(o.partitions.connections.attach(ctx), o.monitor.progress)
	if o.monitor.end(err, probe) {
		o.partitions.reset()
	}
	o.partitions.release(ticket, err, took)
	return err
}

// run calls the operation under a watchdog.
func (op operation) run(ctx context.Context, onProgress func()) (timing, error) {
	if err := ctx.Err(); err != nil {
		return timing{}, err
	}
	attemptCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	w := &watchdog{timer: time.AfterFunc(op.timeout, cancel), timeout: op.timeout, onProgress: onProgress}
	w.request = progressTimerOf(ctx)
	defer w.stop()
	start := time.Now()
	err := syncutil.Catch(func() error { return op.call(context.WithValue(attemptCtx, watchdogKey{}, w)) })
	switch {
	case err == nil:
	case syncutil.PanicStack(err) != "":
		err = fmt.Errorf("%w: %w", ErrMisconfigured, err)
	case ctx.Err() != nil:
		err = ctx.Err()
	case attemptCtx.Err() != nil:
		err = errStalled
	}
	took := timing{latency: time.Since(start), transferred: w.transferred}
	if !w.firstByte.IsZero() {
		took.latency = w.firstByte.Sub(start)
	}
	return took, err
}

// A watchdog cancels an attempt that makes no progress.
type watchdog struct {
	timer      *time.Timer
	timeout    time.Duration
	onProgress func()
	stopped    atomic.Bool
	request    *progressTimer // spans all attempts; may be nil
	advances   atomic.Int64

	transferred int64 // see timing
	firstByte   time.Time
	bytes       int // received since the last progress
}

type watchdogKey struct{}

// watchdogOf returns the watchdog of an attempt's context.
func watchdogOf(ctx context.Context) *watchdog { return ctx.Value(watchdogKey{}).(*watchdog) }

func (w *watchdog) stop() {
	w.stopped.Store(true)
	w.timer.Stop()
}

// setTimeout replaces the timeout. Call it before the attempt starts other goroutines.
func (w *watchdog) setTimeout(timeout time.Duration) {
	w.timeout = timeout
	w.timer.Reset(timeout)
}

// progress restarts the timeout. Any goroutine may call it.
func (w *watchdog) progress() {
	if !w.stopped.Load() {
		w.timer.Reset(w.timeout)
		w.onProgress()
		w.request.reach(w.advances.Add(1))
	}
}

// received counts n bytes of data. Only the attempt's goroutine may call it.
func (w *watchdog) received(n int) {
	if w.firstByte.IsZero() {
		w.firstByte = time.Now()
	}
	w.transferred += int64(n)
	w.bytes += n
	if w.bytes >= progressBytes {
		w.bytes = 0
		w.progress()
	}
}
