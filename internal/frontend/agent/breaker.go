//go:build linux

package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// The cluster only saves get_or_compute time, so an outage must cost little of it. After a failure, a circuit
// breaker lets later calls skip the cluster. Gets and puts recover separately, because a cluster that is full, or
// that only takes no writes, still has hits.
//
//   - While the cluster is down, calls skip everything. A probe repeats the latest skipped get in the background
//     until that succeeds. It thus needs no key or right of its own, and tests the shards and nodes that the job needs.
//   - While puts fail, calls skip all but one value a second, the trial. A lack of room says nothing about smaller
//     values, since one value may exceed a quota that the others fit into. So only values that are at least as large
//     as a refused one are skipped then.
//
// The breaker is in the agent, because in Python it would cost more than the get itself. Python
// keeps only a deadline, so that an agent that hangs cannot hang the job.

const (
	probeInterval = time.Second
	// sameOutage is the time within which failures that follow each other get one warning.
	sameOutage = time.Minute
	// skipAll is the breaker.minSkipped of an outage.
	skipAll = 1
)

// A breaker is the circuit breaker of all Python clients with the same settings, such as the workers of a loader.
// It is not part of a backend, because it must work before the first dial has succeeded, and outlast a drop. It is
// safe for concurrent use.
type breaker struct {
	key      settings
	backends *backendSet
	logs     logQueue
	log      *slog.Logger
	refs     int // number of connections; guarded by breakerSet.mu

	lifetime context.Context
	cancel   context.CancelFunc
	probes   sync.WaitGroup

	isDown atomic.Bool // changed only under mu
	// These are set once the job has read, or has written, a namespace that evicts.
	hasRead, hasWritten atomic.Bool

	bypassed        atomic.Uint64 // values that were not stored
	uncountedMisses atomic.Uint64 // kept until a connection has a backend to report them

	mu          sync.Mutex
	backendID   string // of the latest backend that was used, if any
	next        probe
	minSkipped  int // the least size of the values that puts skip, or zero if they skip none
	nextTrial   time.Time
	lastFailure time.Time
}

// A probe is a get that shows whether the cluster is back. Without keys, it only connects.
type probe struct {
	target      target
	keys        [][]byte
	consistency kvd.Consistency
}

// A target has the arguments of backendSet.acquire.
type target struct {
	settings  settings
	name      string
	backendID string
}

// breakerSet holds the breakers of the open connections. The zero value is an empty set.
type breakerSet struct {
	mu    sync.Mutex
	byKey map[settings]*breaker
}

// acquire returns the breaker for resolved settings, which the caller must release.
func (set *breakerSet) acquire(s settings, backends *backendSet) *breaker {
	s.Timeline = "" // a client learns it when it first connects
	set.mu.Lock()
	defer set.mu.Unlock()
	br := set.byKey[s]
	if br == nil {
		br = &breaker{key: s, backends: backends, logs: make(logQueue, maxQueuedLogs)}
		br.log = slog.New(slog.NewJSONHandler(br.logs, nil))
		br.lifetime, br.cancel = context.WithCancel(context.Background())
		if set.byKey == nil {
			set.byKey = map[settings]*breaker{}
		}
		set.byKey[s] = br
	}
	br.refs++
	return br
}

func (set *breakerSet) release(br *breaker) {
	set.mu.Lock()
	br.refs--
	isLast := br.refs == 0
	if isLast {
		delete(set.byKey, br.key)
	}
	set.mu.Unlock()
	if isLast {
		br.mu.Lock()
		br.cancel() // under the lock, so that no probe starts later
		br.mu.Unlock()
		br.probes.Wait()
	}
}

// share is like backendSet.share for the target's own backend, or else the latest one of any client of the breaker.
func (br *breaker) share(t target) *backend {
	br.mu.Lock()
	latest := br.backendID
	br.mu.Unlock()
	for _, id := range []string{t.backendID, latest} {
		if b := br.backends.share(func(b *backend) bool { return b.id == id && b.key == t.settings }, nil); b != nil {
			return b
		}
	}
	return nil
}

// connect is like share, but dials if it has to.
func (br *breaker) connect(ctx context.Context, t target) (*backend, error) {
	if b := br.share(t); b != nil {
		return b, nil
	}
	b, err := br.backends.acquire(ctx, t.settings, t.name, "")
	if err != nil {
		return nil, err
	}
	b.client.Reopen() // it may be older than the Python client
	br.use(b)
	return b, nil
}

// acquireOrTrip acquires the backend of a new Python client that may start during an outage. It waits no longer than
// a call of get_or_compute would, and reports any outage as kvd.ErrUnavailable.
func (br *breaker) acquireOrTrip(ctx context.Context, t target) (b *backend, err error) {
	var limit stallLimit
	err = limit.run(ctx, func(ctx context.Context) error {
		b, err = br.backends.acquire(ctx, t.settings, t.name, t.backendID)
		return err
	})
	if err != nil && br.isOutage(err) {
		br.trip(err, probe{target: t})
		return nil, fmt.Errorf("%w: %v", kvd.ErrUnavailable, err)
	}
	return b, err
}

// use makes b the backend of the clients that have none of their own.
func (br *breaker) use(b *backend) {
	br.mu.Lock()
	defer br.mu.Unlock()
	br.backendID = b.id
}

// isOutage reports whether a get or a dial has failed for a reason that the caller cannot correct.
//
// A drop counts if the job has used the namespace before. It may look like any denial, because it removes the grants
// on the namespace, and revokes a token that has no others.
func (br *breaker) isOutage(err error) bool {
	return isClusterFailure(err) || isFull(err) || (br.hasRead.Load() && mayBeDrop(err))
}

func isClusterFailure(err error) bool {
	return slices.Contains([]string{
		"UnavailableError", "TimedOutError", "OriginUnavailableError", "OutcomeUnknownError", "CorruptError",
		"ValueLostError",
	}, exceptionFor(err))
}

func isFull(err error) bool { return exceptionFor(err) == "ExhaustedError" }

func mayBeDrop(err error) bool {
	return errors.Is(err, kvd.ErrUnknownNamespace) || errors.Is(err, kvd.ErrDenied)
}

// trip makes calls skip the cluster until p, or a later probe, succeeds.
func (br *breaker) trip(cause error, p probe) {
	recovery := "the cluster recovers"
	switch {
	case br.key.Local:
		recovery = "the local cache recovers"
	case mayBeDrop(cause):
		recovery = "that namespace exists and the token may use it"
	}
	br.warn("get_or_compute does not cache values in %q until %s: %v", br.key.Namespace, recovery, cause)
	br.mu.Lock()
	defer br.mu.Unlock()
	br.next = p.clone()
	if br.lifetime.Err() == nil && !br.isDown.Swap(true) {
		br.probes.Go(br.runProbes)
	}
}

// offer makes p the next probe.
func (br *breaker) offer(p probe) {
	br.mu.Lock()
	defer br.mu.Unlock()
	br.next = p.clone()
}

func (p probe) clone() probe {
	keys := make([][]byte, len(p.keys))
	for i, key := range p.keys {
		keys[i] = slices.Clone(key)
	}
	p.keys = keys
	return p
}

// runProbes closes the breaker once a probe meets no outage. After any other error, such as a wrong token, the next
// call gets the same error from the cluster, and raises it.
func (br *breaker) runProbes() {
	dst := make([]byte, lookupBytes)
	for {
		br.mu.Lock()
		p := br.next
		br.mu.Unlock()
		if err := br.try(p, dst); err == nil || !br.isOutage(err) {
			break
		}
		if !syncutil.Sleep(br.lifetime, probeInterval) {
			return
		}
	}
	br.log.Info("get_or_compute uses the cluster again")
	br.mu.Lock()
	defer br.mu.Unlock()
	br.isDown.Store(false)
}

func (br *breaker) try(p probe, dst []byte) error {
	var limit stallLimit
	var b *backend
	err := limit.run(br.lifetime, func(ctx context.Context) (err error) {
		b, err = br.connect(ctx, p.target)
		return err
	})
	if err != nil {
		return err
	}
	defer br.backends.release(b)
	return limit.runOn(br.lifetime, b, func(ctx context.Context) error {
		opts := []core.ReadOption{core.WithConsistency(p.consistency), core.Uncounted()}
		return firstFailure(b.client.GetMany(ctx, core.Items(p.keys...), dst, opts...))
	})
}

// admit divides the values of a call. It returns those to store and the trial, if one is due, and counts the rest as
// bypassed. It reorders entries.
func (br *breaker) admit(entries []kvd.Entry) (admitted, trial []kvd.Entry) {
	br.mu.Lock()
	defer br.mu.Unlock()
	if br.minSkipped == 0 {
		return entries, nil
	}
	slices.SortStableFunc(entries, func(a, b kvd.Entry) int { return cmp.Compare(len(a.Value), len(b.Value)) })
	end := slices.IndexFunc(entries, func(e kvd.Entry) bool { return len(e.Value) >= br.minSkipped })
	if end < 0 {
		return entries, nil
	}
	if now := time.Now(); now.After(br.nextTrial) {
		br.nextTrial = now.Add(probeInterval)
		trial = entries[end : end+1]
	}
	br.bypassLocked(len(entries) - end - len(trial))
	return entries[:end], trial
}

// postponeTrial allows no trial for the given time.
func (br *breaker) postponeTrial(d time.Duration) {
	br.mu.Lock()
	defer br.mu.Unlock()
	br.nextTrial = time.Now().Add(d)
}

// noteStored lets puts resume if the cluster has taken a value of a size that they skip.
func (br *breaker) noteStored(size int) {
	br.mu.Lock()
	defer br.mu.Unlock()
	if size >= br.minSkipped {
		br.minSkipped = 0
	}
}

// noteRefused makes puts skip the values of at least the given size, for which the cluster has no room.
func (br *breaker) noteRefused(size int, cause error) {
	br.warn("get_or_compute does not cache values of %s bytes or more in %q while there is no room for them: %v",
		humanize.Comma(int64(size)), br.key.Namespace, cause)
	br.mu.Lock()
	defer br.mu.Unlock()
	if br.minSkipped <= skipAll || size < br.minSkipped {
		br.minSkipped = size
	}
	br.nextTrial = time.Now().Add(probeInterval)
}

// skipPuts sets the least size of the values that puts skip. Zero lets all through.
func (br *breaker) skipPuts(minSize int) {
	br.mu.Lock()
	defer br.mu.Unlock()
	br.minSkipped = minSize
}

// bypass counts values that were not stored.
func (br *breaker) bypass(values int) {
	br.mu.Lock()
	defer br.mu.Unlock()
	br.bypassLocked(values)
}

func (br *breaker) bypassLocked(values int) {
	br.bypassed.Add(uint64(values))
	if values > 0 && time.Since(br.lastFailure) <= sameOutage {
		br.lastFailure = time.Now() // the outage goes on
	}
}

// warn logs the first failure of an outage.
func (br *breaker) warn(format string, args ...any) {
	br.mu.Lock()
	defer br.mu.Unlock()
	if time.Since(br.lastFailure) > sameOutage {
		br.log.Warn(fmt.Sprintf(format, args...))
	}
	br.lastFailure = time.Now()
}
