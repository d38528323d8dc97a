package lock

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/poll"
)

// A Handle is an exclusive lock that belongs to one caller, so it also excludes the other Handles of
// its Table. Its key must not be passed to Table.Set. Package client documents the methods.
//
// A Handle that has been reported as lost stays so, even if a late renewal succeeds. The Table keeps
// the key locked until Unlock, because the caller may still be writing, and its writes must be fenced.
type Handle struct {
	table   *Table
	key     string
	token   uint64
	lost    chan struct{}
	removed chan struct{} // closed when the key can have another Handle
	unlock  sync.Once
	// released is set if Unlock, and not a loss, has ended the lock.
	released atomic.Bool

	timer *time.Timer // fires by the deadline; nil unless the lock is held; guarded by Table.mu
}

// Lock is like TryLock, but waits for other lock holders, for earlier waiters and for outages to end.
//
// It calls ready before each request for the lock, and fails if that does. While ready blocks, the leader
// passes the turn to the next waiter, as it does if this process is stopped.
func (t *Table) Lock(ctx context.Context, key []byte, ready func() error) (h *Handle, err error) {
	since := time.Now()
	request := func() (locked bool, err error) {
		if err := t.awaitUnlock(ctx, key); err != nil {
			return false, err
		}
		if err := ready(); err != nil {
			return false, err
		}
		h, err = t.TryLock(ctx, key)
		if errors.Is(err, kvd.ErrLocked) {
			return false, nil
		}
		return h != nil, err
	}
	err = poll.Until(ctx, t.cluster.NewBackoff(t.shard().ID), func() (bool, error) {
		return t.requestInTurn(ctx, key, since, request)
	})
	return h, err
}

// requestInTurn joins the leader's queue for a key, and calls request when it is woken, or if it cannot join.
// It returns false if the poll ends before that. It sends no update while it waits, so it delays none.
func (t *Table) requestInTurn(
	ctx context.Context, key []byte, since time.Time, request func() (bool, error),
) (locked bool, err error) {
	if err := t.settle(ctx, key); err != nil {
		return false, err
	}
	p, err := poll.Lock(ctx, t.cluster, t.shard(), key, since)
	if conn.Retryable(err) && ctx.Err() == nil {
		if locked, err := request(); locked || err != nil {
			return locked, err
		}
	}
	if err != nil {
		return false, err
	}
	defer p.Close()
	if event, err := p.Wait(ctx, nil); event != poll.Woken {
		return false, err
	}
	return request()
}

// settle releases a lock that a failed request may have left on a key. It would block the key's queue
// until the next renewal.
func (t *Table) settle(ctx context.Context, key []byte) error {
	t.mu.Lock()
	unsettled := t.unsettled[string(key)]
	t.mu.Unlock()
	if !unsettled {
		return nil
	}
	return t.update(ctx, nil)
}

// settleLater calls settle in the background, for a caller whose context has ended.
func (t *Table) settleLater(key []byte) {
	// If this fails too, the next renewal repeats it, or the lease expires.
	t.cluster.Go(func() { _ = t.settle(t.cluster.Context(), key) })
}

// awaitUnlock waits for the key's Handle, if it has one, to be removed. The cluster takes the key for
// free before that if the Handle is lost, or if the response to its release is still in transit.
func (t *Table) awaitUnlock(ctx context.Context, key []byte) error {
	t.mu.Lock()
	h := t.handles[string(key)]
	t.mu.Unlock()
	if h == nil {
		return nil
	}
	select {
	case <-h.removed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-t.cluster.Context().Done():
		return kvd.ErrClosed
	}
}

// TryLock locks a key exclusively, or returns kvd.ErrLocked.
func (t *Table) TryLock(ctx context.Context, key []byte) (*Handle, error) {
	h, err := t.addHandle(string(key))
	if err != nil {
		return nil, err
	}
	want := &kvdv1.LockRequest_Lock{Key: key, Mode: kvdv1.LockMode_LOCK_MODE_EXCLUSIVE}
	if err := t.raise(ctx, want, h); err != nil {
		t.removeHandle(h)
		if ctx.Err() != nil {
			t.settleLater([]byte(h.key))
		}
		return nil, err
	}
	if h.Err() != nil {
		_ = h.Unlock(ctx) // reports the loss
		return nil, fmt.Errorf("%w: the grant arrived after its deadline", kvd.ErrUnavailable)
	}
	return h, nil
}

func (t *Table) addHandle(key string) (*Handle, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return nil, kvd.ErrClosed
	}
	if t.handles[key] != nil {
		return nil, fmt.Errorf("%w by another caller of this client", kvd.ErrLocked)
	}
	h := &Handle{table: t, key: key, lost: make(chan struct{}), removed: make(chan struct{})}
	t.handles[key] = h
	return h, nil
}

func (t *Table) removeHandle(h *Handle) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.handles, h.key)
	close(h.removed)
}

func (t *Table) checkHandlesLocked() {
	for _, h := range t.handles {
		h.checkLocked()
	}
}

func (h *Handle) grantLocked(token uint64) {
	h.token = token
	h.timer = time.AfterFunc(h.table.remainingLocked(), func() {
		h.table.mu.Lock()
		defer h.table.mu.Unlock()
		if h.checkLocked() {
			h.timer.Reset(h.table.remainingLocked())
		}
	})
}

// checkLocked reports whether the lock is certain to be held, and otherwise tells its holder.
func (h *Handle) checkLocked() bool {
	if h.table.remainingLocked() <= 0 {
		h.endLocked()
	}
	return h.timer != nil
}

func (h *Handle) endLocked() {
	if h.timer != nil {
		h.timer.Stop()
		h.timer = nil
		close(h.lost)
	}
}

// Token returns the fencing token.
func (h *Handle) Token() uint64 { return h.token }

// Lost returns a channel that is closed once the lock may be lost or is released.
func (h *Handle) Lost() <-chan struct{} { return h.lost }

// Deadline returns the lease's deadline, or the zero time if the lock may be lost or is released.
func (h *Handle) Deadline() time.Time {
	h.table.mu.Lock()
	defer h.table.mu.Unlock()
	if !h.checkLocked() {
		return time.Time{}
	}
	return h.table.deadline
}

// Err returns kvd.ErrLockLost unless the lock is certain to be held.
func (h *Handle) Err() error {
	switch {
	case !h.Deadline().IsZero():
		return nil
	case h.released.Load():
		return errReleased
	}
	return kvd.ErrLockLost
}

var errReleased = &conn.Error{Class: kvd.ErrLockLost, Message: "the lock has been released"}

// Unlock releases the lock. It returns kvd.ErrLockLost if the lock may have been lost before.
func (h *Handle) Unlock(ctx context.Context) (err error) {
	h.unlock.Do(func() {
		t := h.table
		defer t.removeHandle(h)
		t.mu.Lock()
		held := h.checkLocked()
		h.released.Store(held)
		h.endLocked()
		t.mu.Unlock()
		key := []byte(h.key)
		// If the request fails, the next renewal repeats it, or the lease expires.
		_ = t.lower(ctx, &kvdv1.LockRequest_Lock{Key: key, Mode: unlocked})
		if ctx.Err() != nil {
			t.settleLater(key)
		}
		if !held {
			err = kvd.ErrLockLost
		}
	})
	return err
}
