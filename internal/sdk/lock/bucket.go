package lock

import (
	"context"
	"crypto/rand"
	"log/slog"
	"strings"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
)

// Locks without a cluster
//
// Clients without a cluster share only the bucket, so they keep their locks there, as hidden lease objects.
// The timing is the same as for a cluster's own lease (see server/internal/state), with a duration L of 15 seconds.
//
// A key has up to one exclusive lease object, whose name is the same for all clients. A client that shares
// the lock, or waits for it, has an object of its own, so many readers do not compete for one object. All
// of these names have one prefix. A lock goes through these steps:
//
//  1. The client lists the key's objects. If one conflicts, it creates a waiter's object and is refused.
//  2. It creates its object, on the condition that the object does not exist.
//  3. It lists the objects again, and deletes its own if one conflicts. Of a reader and a writer that get
//     here at the same time, at least one sees the other.
//  4. It renews the object every L/4, on the condition that the object is unchanged. The lease is valid until
//     4/5 L after the client sent its latest renewal. From then on the lease is overdue, and the client's
//     writes wait until it has restored the lease or found that it is lost.
//  5. After an unlock, it keeps the object for the linger time, in which it can lock the key again without a
//     request. It then deletes the object. If it has seen a waiter's object, it deletes its own at once, and
//     leaves the waiter time to take the lock.
//
// A client that has seen the same version of another's object for all of L revokes it. It first replaces the
// object, on the condition that it still has that version, and then deletes it.
//
// A renewal counts only if it is confirmed while the lease is valid. A later one may have arrived after a
// revocation, and MinIO then ignores its condition and creates the object again. So that an outage of the
// bucket need not end all locks, a client restores an overdue lease in these steps:
//
//  1. It creates a guard, which is another lease object in the same mode. While the guard is valid, no other
//     client gets a conflicting lock.
//  2. It checks that its first object has the version of the latest renewal that counts. No version is written
//     twice, so nobody has revoked the object.
//  3. It renews that object while the guard is valid, and deletes the guard.
//
// For example, host A is paused while it holds a lock. Host B revokes A's object after 15 seconds, takes the
// lock, and writes a file. When A resumes, its lease is overdue, so its write of that file waits. Step 2 finds
// B's object, no object, or one that a late renewal has created, and A's write fails.
//
// The invariants are:
//
//   - A lease ends before another client can revoke it. The holder counts from before its request, and the
//     other client from after its first listing. Only the rates of their clocks matter.
//   - A client sends a change only while all of its locks have valid leases. The change is conditional on
//     what the key had before that check, so a request that is delayed cannot replace the next holder's write.
//   - A change that began before the client released a lost lock fails for good. The release lets the client
//     write again, but the change may still be waiting for the bucket, and would replace the next holder's write.
//   - A client deletes a lease object only while its lease is valid, because many stores ignore the condition
//     of a delete.

const (
	leaseDuration = 15 * time.Second
	leaseValidity = leaseDuration * 4 / 5
	renewInterval = leaseDuration / 4
	// linger is how long a client keeps a lease that it no longer needs. It spans the pauses between a
	// program's transactions, but is also how long another host may wait for a lock that is free.
	linger = 500 * time.Millisecond
	// handoverTime allows for the requests with which one client releases a lease and another notices that.
	handoverTime = 750 * time.Millisecond
	// maxSightings is the number of other clients' lease objects whose age a client remembers.
	maxSightings = 1 << 14

	shared    = kvdv1.LockMode_LOCK_MODE_SHARED
	exclusive = kvdv1.LockMode_LOCK_MODE_EXCLUSIVE
)

var errLeaseLost = &conn.Error{
	Class: kvd.ErrLockLost,
	Message: "lock lost: this host could not renew its lease in the bucket, so another may have taken the lock; " +
		"writes fail until all locks are released",
}

// A LeasedError is the [kvd.ErrLocked] of a client that has no cluster. It only shows that another client has a
// lease, which may be left over from a lock that has ended.
type LeasedError struct {
	// Patience is how long a caller must keep asking before it can conclude that the lock is in use.
	Patience time.Duration
}

func (*LeasedError) Error() string { return kvd.ErrLocked.Error() }
func (*LeasedError) Unwrap() error { return kvd.ErrLocked }

// A BucketTable is like a [Table] for a client that has no cluster. It is safe for concurrent use.
type BucketTable struct {
	origin    *direct.Direct
	log       *slog.Logger
	sightings *lru.Cache[string, sighting] // by the key of the lease object
	changed   syncutil.Notifier            // is notified when a lease is renewed or lost

	// closing is done once Close has been called, and ctx once Close has stopped waiting for workers.
	closing, ctx    context.Context
	beginClose, end context.CancelFunc
	workers         sync.WaitGroup

	mu    sync.Mutex
	id    string // ends the names of the lease objects that belong to this client alone
	locks map[string]*bucketLock
	state State
	lost  bool // a key is locked whose lease has ended, or another has been locked since before that
}

// NewBucketTable returns a table without locks, and makes the changes through o depend on its leases.
func NewBucketTable(o *direct.Direct, log *slog.Logger) *BucketTable {
	t := &BucketTable{origin: o, log: log, id: rand.Text(), locks: map[string]*bucketLock{}}
	t.sightings, _ = lru.New[string, sighting](maxSightings) // the size is valid
	t.ctx, t.end = context.WithCancel(context.Background())
	t.closing, t.beginClose = context.WithCancel(t.ctx)
	o.SetFence(t.newFence)
	return t
}

// State returns the current counts. A released lease leaves no trace, so every new lease counts as a handover.
func (t *BucketTable) State() State {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state
}

// Blocker is like [Table.Blocker], but also reports a lease that is left over from a lock.
func (t *BucketTable) Blocker(ctx context.Context, key []byte, mode kvdv1.LockMode) (kvdv1.LockMode, error) {
	t.mu.Lock()
	l := t.locks[string(key)]
	covered := l != nil && l.isValidLocked(mode)
	own := l.ownKeysLocked()
	t.mu.Unlock()
	if covered {
		return unlocked, nil
	}
	others, err := t.survey(ctx, origin.LeaseKey(string(key)), own)
	blocker := unlocked
	for _, other := range others {
		if other.blocks(mode) {
			blocker = max(blocker, other.mode)
		}
	}
	return blocker, err
}

// Set is like [Table.Set]. It refuses a lock with a [*LeasedError].
func (t *BucketTable) Set(ctx context.Context, key []byte, mode kvdv1.LockMode) error {
	t.mu.Lock()
	l := t.locks[string(key)]
	lowers := l != nil && mode < l.mode
	t.mu.Unlock()
	switch {
	case lowers:
		return t.lower(ctx, l, mode)
	case mode == unlocked:
		return nil
	}
	for {
		result, err := t.raise(string(key), mode)
		if result == nil {
			return err
		}
		select {
		case err := <-result:
			if err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// raise raises the mode of a key if the client has the lease for it. Otherwise it asks for that lease, and returns
// a channel for the result, after which the caller must try again. A caller that gives up thus never gets a lock,
// and its lease is released like any other.
func (t *BucketTable) raise(key string, mode kvdv1.LockMode) (result <-chan error, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.closing.Err() != nil:
		return nil, kvd.ErrClosed
	case t.lost:
		return nil, errLeaseLost
	}
	l := t.locks[key]
	if l == nil {
		l = &bucketLock{table: t, key: key, prefix: origin.LeaseKey(key), wakeups: make(chan struct{}, 1)}
		t.locks[key] = l
		t.workers.Go(l.run)
	}
	if mode > l.neededLocked() || !l.isValidLocked(mode) {
		return l.requestLocked(mode), nil
	}
	l.mode = mode
	l.used = true
	return nil, nil
}

// lower lowers the mode of a key, even if it returns an error.
func (t *BucketTable) lower(ctx context.Context, l *bucketLock, mode kvdv1.LockMode) error {
	// The caller must learn whether it had the lock until now, and what it has buffered must not be written if not.
	confirmed := t.awaitLeases(ctx, t.State().Losses) == nil
	t.mu.Lock()
	defer t.mu.Unlock()
	if l.contended {
		l.endLingerLocked()
	} else {
		l.keepUntil[l.mode] = time.Now().Add(linger)
	}
	l.mode = mode
	l.wake()
	if confirmed && !t.lost {
		return nil
	}
	t.lost = t.anyLocked(func(*bucketLock) bool { return true })
	if !t.lost {
		t.state.Losses++
	}
	t.changed.Notify()
	return errLeaseLost
}

// anyLocked reports whether f is true for a key that the client has locked. The caller must hold t.mu.
func (t *BucketTable) anyLocked(f func(*bucketLock) bool) bool {
	for _, l := range t.locks {
		if l.mode != unlocked && f(l) {
			return true
		}
	}
	return false
}

// newFence returns the fence of a change that begins now.
func (t *BucketTable) newFence() origin.Fence {
	losses := t.State().Losses
	return func(ctx context.Context) error { return t.awaitLeases(ctx, losses) }
}

// awaitLeases waits until all of the client's locks have valid leases. It fails if one is lost, or if any were lost
// since State.Losses had the given value.
func (t *BucketTable) awaitLeases(ctx context.Context, losses uint64) error {
	for {
		changed := t.changed.Changed()
		t.mu.Lock()
		lost := t.lost || t.state.Losses != losses
		overdue := t.anyLocked(func(l *bucketLock) bool {
			if l.isValidLocked(l.mode) {
				return false
			}
			l.wake() // timers stand still while a host is suspended
			return true
		})
		t.mu.Unlock()
		switch {
		case lost:
			return errLeaseLost
		case !overdue:
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// ReleaseIdle deletes the leases under a prefix that the client has only kept for its next locks. It returns
// once it has tried, or when ctx is done.
func (t *BucketTable) ReleaseIdle(ctx context.Context, prefix []byte) {
	var results []<-chan error
	t.mu.Lock()
	for key, l := range t.locks {
		if strings.HasPrefix(key, string(prefix)) {
			clear(l.keepUntil[:])
			results = append(results, l.requestLocked(unlocked))
		}
	}
	t.mu.Unlock()
	for _, result := range results {
		select {
		case <-result:
		case <-ctx.Done():
		}
	}
}

// RevokeAbandoned deletes, in the background, the lease objects under a prefix that nobody renews. Such an object
// is otherwise deleted only when its key is next locked. The prefix should have few other objects.
func (t *BucketTable) RevokeAbandoned(prefix []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closing.Err() != nil {
		return
	}
	t.workers.Go(func() {
		// Errors are ignored, because an object that remains only keeps its directory in the bucket's listings.
		leases, _ := t.origin.ListLeases(t.closing, string(prefix))
		if len(leases) == 0 || !syncutil.Sleep(t.closing, leaseDuration) {
			return
		}
		for _, obj := range leases {
			_ = t.revoke(t.ctx, obj)
		}
	})
}

// Close releases all locks. If there were any, all later writes fail.
func (t *BucketTable) Close() {
	t.mu.Lock()
	t.beginClose()
	for _, l := range t.locks {
		t.lost = t.lost || l.mode != unlocked
		l.mode = unlocked
		l.notBefore = time.Time{}
		l.contended = false
		clear(l.keepUntil[:])
		l.wake()
	}
	t.mu.Unlock()
	t.changed.Notify()
	defer time.AfterFunc(closeTimeout, t.end).Stop()
	t.workers.Wait()
	t.end()
}
