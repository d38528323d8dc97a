package lock

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/origin"
)

const (
	// waiting is the mode of the lease object of a client that has been refused a lock. It excludes nobody.
	waiting = unlocked

	// pollInterval is the shortest time between two attempts at one lock, however many callers wait for it.
	pollInterval = 50 * time.Millisecond
	// yieldTime is the shortest time for which a client leaves a lock that it has released to those who wait.
	yieldTime = 250 * time.Millisecond
	// retryInterval is the time until a renewal or a downgrade that has failed is repeated.
	retryInterval = time.Second
)

// A bucketLock is the state of one key in a [BucketTable]. Only its goroutine, run, writes lease objects, and it
// finishes each request even if the caller has left. The fields from mode on are guarded by the table's mutex.
type bucketLock struct {
	table   *BucketTable
	key     string
	prefix  string // of the key's lease objects
	wakeups chan struct{}

	mode     kvdv1.LockMode // in which the client has locked the key
	requests []leaseRequest
	// claims has the client's lease objects by mode. Unless the table is lost, one is at least as strong as mode.
	claims [exclusive + 1]*claim
	// keepUntil says how long a lease of each mode is kept, although the client does not hold the lock in that mode.
	keepUntil [exclusive + 1]time.Time
	used      bool // the key has been locked since the latest listing
	contended bool // that listing showed a waiter
	// Until notBefore, requests are refused with patience, without asking the bucket.
	notBefore time.Time
	patience  time.Duration
}

// A leaseRequest asks a bucketLock for a lease. With the mode unlocked, it only waits for pending releases.
type leaseRequest struct {
	mode   kvdv1.LockMode
	result chan error
}

func (l *bucketLock) wake() {
	select {
	case l.wakeups <- struct{}{}:
	default:
	}
}

func (l *bucketLock) requestLocked(mode kvdv1.LockMode) <-chan error {
	r := leaseRequest{mode, make(chan error, 1)}
	l.requests = append(l.requests, r)
	l.wake()
	return r.result
}

// neededLocked returns the strongest mode whose lease the client uses or keeps.
func (l *bucketLock) neededLocked() kvdv1.LockMode {
	for mode := exclusive; mode > l.mode; mode-- {
		if time.Now().Before(l.keepUntil[mode]) {
			return mode
		}
	}
	return l.mode
}

func (l *bucketLock) endLingerLocked() { clear(l.keepUntil[shared:]) }

// isValidLocked reports whether the client has a valid lease of at least the given mode.
func (l *bucketLock) isValidLocked(mode kvdv1.LockMode) bool {
	return slices.ContainsFunc(l.claims[mode:], func(c *claim) bool { return c != nil && c.age() < leaseValidity })
}

// hasClaimLocked is like isValidLocked, but also accepts a lease that is overdue.
func (l *bucketLock) hasClaimLocked(mode kvdv1.LockMode) bool {
	return slices.ContainsFunc(l.claims[mode:], func(c *claim) bool { return c != nil })
}

// ownKeysLocked returns the keys of the client's lease objects. l may be nil.
func (l *bucketLock) ownKeysLocked() (keys []string) {
	if l == nil {
		return nil
	}
	for _, c := range l.claims {
		if c != nil && c.lease != nil {
			keys = append(keys, c.lease.Key)
		}
	}
	return keys
}

// update calls f with the table's mutex held.
func (l *bucketLock) update(f func()) {
	l.table.mu.Lock()
	defer l.table.mu.Unlock()
	f()
}

// run maintains the key's lease objects until the client has no use for them.
func (l *bucketLock) run() {
	for {
		var requests []leaseRequest
		l.update(func() {
			requests = l.requests
			l.requests = nil
		})
		err := errors.Join(l.renewDue(), l.releaseUnneeded())
		for _, r := range requests {
			r.result <- l.serve(r.mode)
		}
		pause, ok := l.nextPause()
		if !ok {
			return
		}
		if err != nil {
			l.table.log.Warn("failed to renew the lease of a lock", "key", l.key, "err", err)
			pause = retryInterval
		}
		select {
		case <-l.wakeups:
		case <-time.After(pause):
		}
	}
}

// nextPause returns the time until run has work to do. If it never will, nextPause removes l from its table.
func (l *bucketLock) nextPause() (pause time.Duration, ok bool) {
	t := l.table
	t.mu.Lock()
	defer t.mu.Unlock()
	idle := l.mode == unlocked && !l.hasClaimLocked(waiting) && !time.Now().Before(l.notBefore)
	if len(l.requests) == 0 && (idle || t.ctx.Err() != nil) {
		delete(t.locks, l.key)
		return 0, false
	}
	pause = renewInterval
	for _, c := range l.claims {
		if c != nil {
			pause = min(pause, renewInterval-c.age())
		}
	}
	for _, end := range append(l.keepUntil[:], l.notBefore) {
		if remaining := time.Until(end); remaining > 0 {
			pause = min(pause, remaining)
		}
	}
	if l.unneededLocked() != nil {
		pause = 0 // its time has passed during the requests
	}
	return pause, true
}

// renewDue renews the leases whose time has come.
func (l *bucketLock) renewDue() error {
	var errs []error
	renewed := false
	for mode := exclusive; mode >= waiting; mode-- {
		if c := l.claims[mode]; c != nil && c.age() >= renewInterval {
			errs = append(errs, l.renew(mode))
			renewed = true
		}
	}
	// A client that keeps locking a key would keep its lease forever, unless it looked for waiters.
	var used bool
	l.update(func() { used = l.used && l.isValidLocked(shared) })
	if renewed && used {
		_, _ = l.survey() // the next renewal tries again
	}
	return errors.Join(errs...)
}

// renew renews a lease. It gives the lease up if another client may have revoked it, or if it is overdue and the
// bucket refuses to restore it.
func (l *bucketLock) renew(mode kvdv1.LockMode) (err error) {
	t := l.table
	c := l.claims[mode]
	overdue := c.age() >= leaseValidity
	var renewed *claim
	if overdue {
		renewed, err = t.restore(c)
	} else {
		renewed, err = t.extend(*c.lease, c)
	}
	l.update(func() {
		switch {
		case err == nil:
			l.claims[mode] = renewed
		case errors.Is(err, errOverdue): // the next attempt restores it
		case errors.Is(err, origin.ErrConflict), overdue:
			l.claims[mode] = nil
			t.lost = t.lost || (l.mode != unlocked && !l.hasClaimLocked(l.mode))
		}
	})
	t.changed.Notify()
	if errors.Is(err, origin.ErrConflict) {
		t.release(c) // the object may be that of a late renewal, which would make the next holder wait
	}
	return err
}

// unneededLocked returns the strongest claim that the client neither uses nor keeps, or nil.
func (l *bucketLock) unneededLocked() *claim {
	for mode := exclusive; mode > l.neededLocked(); mode-- {
		if c := l.claims[mode]; c != nil {
			return c
		}
	}
	if time.Now().Before(l.keepUntil[waiting]) {
		return nil
	}
	return l.claims[waiting]
}

// releaseUnneeded deletes the lease objects that the client neither uses nor keeps.
func (l *bucketLock) releaseUnneeded() error {
	for {
		var c *claim
		var downgrades bool
		l.update(func() {
			c = l.unneededLocked()
			downgrades = c != nil && c.mode == exclusive && l.neededLocked() == shared && l.claims[shared] == nil
			if c != nil && !downgrades {
				l.claims[c.mode] = nil
			}
		})
		switch {
		case c == nil:
			return nil
		case downgrades:
			if err := l.addSharedClaim(); err != nil {
				return err
			}
			continue
		}
		l.table.release(c)
		l.update(func() {
			if l.contended && c.mode != waiting && l.mode == unlocked {
				l.refuseLocked(yieldTime, linger+handoverTime)
			}
		})
	}
}

// addSharedClaim prepares the release of an exclusive lease whose holder still needs a shared one.
func (l *bucketLock) addSharedClaim() error {
	c, err := l.table.create(l.prefix, shared)
	if err != nil {
		return err
	}
	// No other client has an exclusive lease if this client still had its own when the new object appeared.
	if l.claims[exclusive].age() >= leaseValidity {
		if err := l.renew(exclusive); err != nil {
			l.table.release(c)
			return err
		}
	}
	l.update(func() { l.claims[shared] = c })
	return nil
}

// refuseLocked makes the requests fail for between pause and twice as long. Clients that have refused each other
// would do so again if they paused equally.
func (l *bucketLock) refuseLocked(pause, patience time.Duration) {
	l.notBefore = time.Now().Add(pause + rand.N(pause))
	l.patience = patience
}

// serve gets a lease of the given mode, and keeps it for the linger time.
func (l *bucketLock) serve(mode kvdv1.LockMode) error {
	var covered, refused bool
	l.update(func() {
		covered = l.hasClaimLocked(mode)
		refused = time.Now().Before(l.notBefore)
	})
	var err error
	switch {
	case mode == unlocked:
		return nil
	case l.table.closing.Err() != nil:
		return kvd.ErrClosed
	case covered:
	case refused:
		err = kvd.ErrLocked
	default:
		err = l.acquire(mode)
	}
	l.table.mu.Lock()
	defer l.table.mu.Unlock()
	switch {
	case errors.Is(err, kvd.ErrLocked):
		l.keepUntil[waiting] = time.Now().Add(linger)
		return &LeasedError{Patience: l.patience}
	case errors.Is(err, origin.ErrNotAtomic):
		return fmt.Errorf("%w: %v; use a cluster, or mount with --local-locks if no other mount locks the same files",
			syscall.ENOLCK, err)
	case err != nil:
		// The cause is not wrapped, because programs take EACCES to mean that the lock is held, and keep asking.
		return fmt.Errorf("take the lock's lease: %v", err)
	}
	l.keepUntil[waiting] = time.Time{}
	l.keepUntil[mode] = time.Now().Add(linger)
	return nil
}

// acquire adds a claim of the given mode, or returns kvd.ErrLocked.
func (l *bucketLock) acquire(mode kvdv1.LockMode) error {
	t := l.table
	if err := l.checkConflicts(mode); err != nil {
		return err
	}
	err := t.origin.CheckLeases(t.ctx, l.key)
	var c *claim
	if err == nil {
		c, err = t.create(l.prefix, mode)
	}
	switch {
	case err == nil:
		if err := l.checkConflicts(mode, c.lease.Key); err != nil {
			t.release(c)
			return err
		}
	case errors.Is(err, origin.ErrConflict):
		return l.wait(linger + handoverTime)
	case mode == shared && t.needsNoLease(l.key, err):
		c = &claim{mode: shared}
	default:
		return err
	}
	l.update(func() {
		if !l.hasClaimLocked(shared) {
			t.state.Handovers++
		}
		l.claims[mode] = c
	})
	return nil
}

// checkConflicts returns kvd.ErrLocked if another client has a lease that conflicts with the given mode. created
// is as for survey.
func (l *bucketLock) checkConflicts(mode kvdv1.LockMode, created ...string) error {
	others, err := l.survey(created...)
	if err != nil {
		return err
	}
	blockers := slices.DeleteFunc(others, func(other otherLease) bool { return !other.blocks(mode) })
	switch {
	case len(blockers) == 0:
		return nil
	case slices.ContainsFunc(blockers, func(other otherLease) bool { return !other.looksAbandoned }):
		return l.wait(linger + handoverTime)
	}
	return l.wait(leaseDuration + renewInterval)
}

// survey returns the key's leases that other clients have. created has the key of an object that this client has
// written, but is not yet among its claims.
func (l *bucketLock) survey(created ...string) ([]otherLease, error) {
	var own []string
	l.update(func() { own = l.ownKeysLocked() })
	others, err := l.table.survey(l.table.ctx, l.prefix, append(own, created...))
	if err != nil {
		return nil, err
	}
	l.update(func() {
		l.used = false
		l.contended = slices.ContainsFunc(others, func(other otherLease) bool { return other.mode == waiting })
	})
	return others, nil
}

// wait tells the lock's holders that this client wants the lock, and returns kvd.ErrLocked.
func (l *bucketLock) wait(patience time.Duration) error {
	c := l.claims[waiting]
	if c == nil {
		c, _ = l.table.create(l.prefix, waiting) // without the object, the client may only wait longer
	}
	l.update(func() {
		l.claims[waiting] = c
		l.refuseLocked(pollInterval, patience)
	})
	return kvd.ErrLocked
}
