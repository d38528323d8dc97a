package kv

import (
	"context"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
)

// Lock queues
//
// The waiters for a lock queue in the memory of the lock shard's leader. The queue only decides who
// asks next. The log still grants each lock (see package fsm), so no mistake here can break mutual
// exclusion, and requests that bypass the queue, such as those of mounts, are served as ever.
//
//  1. A waiter is in the queue for as long as its long poll lasts.
//  2. The first waiter watches the lock, and is woken when the key has no lock of an unexpired lease.
//  3. It requests the lock, and then cancels its poll. The next waiter is now first.
//
// The queue is ordered by how long its waiters say that they have waited. One that polls again, after
// a timeout or after another client has taken the lock before it, thus returns to its position. A new
// leader restores the order too, but may wake a waiter before an earlier one has reached it.
//
// A waiter whose process exits leaves the queue with its connection. One that is stopped or cut off is
// removed when it has not cancelled its poll within claimTimeout of being woken. The other waiters of
// its client go with it, so that each does not delay the queue in turn. If the client was only slow,
// they poll again.

// claimTimeout is how long a waiter that has been woken stays first. It allows for two commits: one
// that opens a lease, and one that takes the lock.
const claimTimeout = 500 * time.Millisecond

// WaitLock serves a long poll for an exclusive lock.
func (s *Service) WaitLock(ctx context.Context, p auth.Principal, req *kvdv1.WaitRequest, respond Responder) error {
	if _, err := s.checkKey(ctx, p, meta.RightWrite, req); err != nil {
		return err
	}
	release, err := s.polls.acquire(p.Account(), req)
	if err != nil {
		return err
	}
	defer release()
	r, err := s.replica(s.lockShard(req.GetNamespaceId()))
	if err != nil {
		return err
	}
	term, err := leaderTerm(r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	w := s.lockQueues.add(req, cancel)
	defer s.lockQueues.remove(w)
	if err := respond(&kvdv1.WaitResponse{Term: term}); err != nil {
		return err
	}

	mayClaim := func() (bool, error) {
		if _, err := s.checkKey(ctx, p, meta.RightWrite, req); err != nil { // the namespace may have been dropped
			return false, err
		}
		locked, err := r.Locked(req.GetNamespaceId(), req.GetKey())
		if err != nil {
			return false, readError(r, err)
		}
		return !locked && s.lockQueues.isFirst(w), validateRead(r, term)
	}
	if ok, err := s.awaitLock(ctx, r, w, mayClaim); !ok || err != nil {
		return err
	}
	timeout := s.clock.NewTimer(claimTimeout)
	defer timeout.Stop()
	if err := respond(&kvdv1.WaitResponse{Term: term}); err != nil {
		return err
	}
	select {
	case <-timeout.C():
		s.lockQueues.cancelClient(w)
	case <-ctx.Done():
	}
	return nil
}

// awaitLock waits until w is first and mayClaim is true. It returns false if the poll must end first.
//
// Only the first waiter watches the replica, so a release wakes one goroutine however long the queue
// is. An event that ends its poll reaches the others in turn, as each becomes first.
func (s *Service) awaitLock(
	ctx context.Context, r *replica.Replica, w *lockWaiter, mayClaim func() (bool, error),
) (bool, error) {
	timeout := s.clock.NewTimer(pollTimeout)
	defer timeout.Stop()
	for !s.lockQueues.isFirst(w) {
		if !s.awaitSignal(ctx, w.signal, timeout.C()) {
			return false, nil
		}
	}
	defer r.WatchLock(w.lock.namespace, []byte(w.lock.key), w.signal)()
	for ctx.Err() == nil {
		if ok, err := mayClaim(); ok || err != nil {
			return ok, err
		}
		if !s.awaitSignal(ctx, w.signal, timeout.C()) {
			break
		}
	}
	return false, nil
}

// A lockID identifies the lock of a key.
type lockID struct {
	namespace uint32
	key       string
}

// A lockWaiter is a long poll in the queue of a lock.
type lockWaiter struct {
	lock   lockID
	client uint64
	since  time.Time
	signal syncutil.Signal // notified when the waiter becomes first
	cancel func()          // ends the poll
}

// lockQueues holds the queues of a node's locks. The zero value is ready to use.
type lockQueues struct {
	mu     sync.Mutex
	byLock map[lockID][]*lockWaiter // each is sorted by since, and not empty
}

// add queues a waiter behind those that have waited at least as long.
func (q *lockQueues) add(req *kvdv1.WaitRequest, cancel func()) *lockWaiter {
	q.mu.Lock()
	defer q.mu.Unlock()
	w := &lockWaiter{
		lock:   lockID{req.GetNamespaceId(), string(req.GetKey())},
		client: req.GetClient(),
		since:  time.Now().Add(-time.Duration(req.GetWaitedMs()) * time.Millisecond),
		signal: syncutil.NewSignal(),
		cancel: cancel,
	}
	queue := q.byLock[w.lock]
	i := len(queue)
	for i > 0 && (queue[i-1].since.After(w.since) || chaos.Broken(chaos.NewestWaiterFirst)) {
		i--
	}
	if q.byLock == nil {
		q.byLock = map[lockID][]*lockWaiter{}
	}
	q.byLock[w.lock] = slices.Insert(queue, i, w)
	return w
}

func (q *lockQueues) remove(w *lockWaiter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	queue := q.byLock[w.lock]
	i := slices.Index(queue, w)
	queue = slices.Delete(queue, i, i+1)
	if len(queue) == 0 {
		delete(q.byLock, w.lock)
		return
	}
	q.byLock[w.lock] = queue
	if i == 0 {
		queue[0].signal.Notify()
	}
}

func (q *lockQueues) isFirst(w *lockWaiter) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.byLock[w.lock][0] == w
}

// cancelClient ends the polls that w's client has in w's queue.
func (q *lockQueues) cancelClient(w *lockWaiter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, other := range q.byLock[w.lock] {
		if other.client == w.client {
			other.cancel()
		}
	}
}
