package origin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// progressBytes is how much data a read must receive for that to count as progress.
	progressBytes = 64 << 10

	// A request fails once it has had minAttempts and been failing for outageAfter.
	minAttempts = 4
	minBackoff  = 40 * time.Millisecond
	maxBackoff  = 750 * time.Millisecond
)

var ErrStalled = fmt.Errorf("%w: no response; check the network or mount between the node and the origin",
	ErrUnavailable)

// An operation is a call of a driver.
type operation struct {
	call    func(context.Context) error
	timeout *requestTimeout
	// background marks the probe of a request that only checks the origin, so that no client needs it.
	background bool
}

func (o *Origin) readOperation(call func(context.Context) error) operation {
	return operation{call: call, timeout: o.readTimeouts.start(readTimeout)}
}

func (o *Origin) writeOperation(call func(context.Context) error) operation {
	return operation{call: call, timeout: o.writeTimeouts.start(writeTimeout)}
}

// request makes a request about one object.
func (o *Origin) request(ctx context.Context, key string, call func(context.Context) error) error {
	if err := checkKeyOrMarker(key); err != nil {
		return err
	}
	err := o.retry(ctx, key, o.readOperation(call), o.probeOfKey(ctx, key))
	if err == nil {
		o.served.Store(&key)
	}
	return err
}

// probeOfKey returns the probe for a request about one object.
func (o *Origin) probeOfKey(ctx context.Context, key string) operation {
	return o.probeOperation(ctx, func(ctx context.Context) error {
		err := o.readStart(ctx, key)
		// A store may reject one key only. That is no fault if it still serves another.
		rejected := IsFault(err) && !errors.Is(err, ErrUnavailable)
		if served := o.served.Load(); rejected && served != nil && *served != key {
			return o.readStart(ctx, *served)
		}
		return err
	})
}

// probeOperation returns the probe for a request that has the given context.
func (o *Origin) probeOperation(ctx context.Context, call func(context.Context) error) operation {
	return operation{call: call, timeout: o.readTimeouts.startProbe(), background: ctx.Value(backgroundKey{}) != nil}
}

type backgroundKey struct{}

// inBackground returns a context for the requests with which a node checks an origin by itself.
func inBackground(ctx context.Context) context.Context {
	return context.WithValue(ctx, backgroundKey{}, true)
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
	call := func(ctx context.Context) (err error) {
		page, err = fetch(ctx)
		return err
	}
	probe := func(ctx context.Context) error {
		_, err := fetch(ctx)
		return err
	}
	err := o.retry(ctx, prefix, o.readOperation(call), o.probeOperation(ctx, probe))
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
	if recoveries := o.monitor.end(err, probe); o.recoveries.Swap(recoveries) < recoveries {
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
	timeout := op.timeout.next()
	start := time.Now()
	w := &watchdog{timer: time.AfterFunc(timeout, cancel), timeout: timeout, onProgress: onProgress, advanced: start}
	w.request = ProgressTimerOf(ctx)
	err := syncutil.Catch(func() error { return op.call(context.WithValue(attemptCtx, watchdogKey{}, w)) })
	longestWait := w.stop()
	if attemptCtx.Err() == nil && !IsFault(err) {
		op.timeout.estimator.observe(longestWait)
	}
	switch {
	case err == nil:
	case syncutil.PanicStack(err) != "":
		err = fmt.Errorf("%w: %w", ErrMisconfigured, err)
	case ctx.Err() != nil:
		err = ctx.Err()
	case attemptCtx.Err() != nil:
		err = ErrStalled
		op.timeout.stalled(timeout)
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
	request    *progressTimer // spans all attempts; may be nil

	mu          sync.Mutex
	stopped     bool
	advances    int64
	advanced    time.Time // when the attempt began or last made progress
	longestWait time.Duration

	transferred int64 // see timing
	firstByte   time.Time
	bytes       int // received since the last progress
}

type watchdogKey struct{}

// watchdogOf returns the watchdog of an attempt's context.
func watchdogOf(ctx context.Context) *watchdog { return ctx.Value(watchdogKey{}).(*watchdog) }

// Progress restarts the timeout of the attempt that ctx belongs to, if any. A driver calls it when the
// store shows that it is still working on a request.
func Progress(ctx context.Context) {
	if w, ok := ctx.Value(watchdogKey{}).(*watchdog); ok {
		w.progress()
	}
}

// stop returns the longest time for which the attempt has made no progress.
func (w *watchdog) stop() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stopped = true
	w.timer.Stop()
	return max(w.longestWait, time.Since(w.advanced))
}

// progress restarts the timeout. Any goroutine may call it.
func (w *watchdog) progress() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopped {
		return
	}
	now := time.Now()
	w.longestWait = max(w.longestWait, now.Sub(w.advanced))
	w.advanced = now
	w.advances++
	w.timer.Reset(w.timeout)
	w.onProgress()
	w.request.reach(w.advances)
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
