package lock

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/poll"
)

// A Handle is an exclusive lock that belongs to one caller, so it also excludes the other Handles of
// its Table. Its key must not be passed to Table.Set. Package client documents the methods.
//
// A Handle that has been reported as lost stays so, even if a late renewal succeeds. The Table keeps
// the key locked until Unlock, because the caller may still be writing, and its writes must be fenced.
type Handle struct {
	table  *Table
	key    string
	token  uint64
	lost   chan struct{}
	unlock sync.Once

	timer *time.Timer // fires by the deadline; nil unless the lock is held; guarded by Table.mu
}

// Shards reads the applied index of a key's shard. read.Reader implements it.
type Shards interface {
	Applied(ctx context.Context, key []byte) (index uint64, ok bool)
}

// Lock is like TryLock, but waits for other lock holders and for outages to end.
func (t *Table) Lock(ctx context.Context, key []byte, shards Shards) (h *Handle, err error) {
	var local bool // the latest attempt found another Handle, whose end the log does not show
	var granted poll.Condition
	granted.Check = func() (_ bool, err error) {
		h, err = t.TryLock(ctx, key)
		local = errors.Is(err, errLockedHere)
		if errors.Is(err, kvd.ErrLocked) {
			return false, nil
		}
		return err == nil, err
	}
	granted.Applied = func() (uint64, bool) {
		if local {
			return 0, false
		}
		return shards.Applied(ctx, t.shardKey())
	}
	err = granted.Wait(ctx)
	return h, err
}

var errLockedHere = fmt.Errorf("%w by another caller of this client", kvd.ErrLocked)

// TryLock locks a key exclusively, or returns kvd.ErrLocked.
func (t *Table) TryLock(ctx context.Context, key []byte) (*Handle, error) {
	h, err := t.addHandle(string(key))
	if err != nil {
		return nil, err
	}
	want := &kvdv1.LockRequest_Lock{Key: key, Mode: kvdv1.LockMode_LOCK_MODE_EXCLUSIVE}
	if err := t.raise(ctx, want, h); err != nil {
		t.removeHandle(h)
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
		return nil, errLockedHere
	}
	h := &Handle{table: t, key: key, lost: make(chan struct{})}
	t.handles[key] = h
	return h, nil
}

func (t *Table) removeHandle(h *Handle) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.handles, h.key)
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
	if h.Deadline().IsZero() {
		return kvd.ErrLockLost
	}
	return nil
}

// Unlock releases the lock. It returns kvd.ErrLockLost if the lock may have been lost before.
func (h *Handle) Unlock(ctx context.Context) (err error) {
	h.unlock.Do(func() {
		t := h.table
		defer t.removeHandle(h)
		t.mu.Lock()
		held := h.checkLocked()
		h.endLocked()
		t.mu.Unlock()
		// If the request fails, the next renewal repeats it, or the lease expires.
		_ = t.lower(ctx, &kvdv1.LockRequest_Lock{Key: []byte(h.key), Mode: unlocked})
		if !held {
			err = kvd.ErrLockLost
		}
	})
	return err
}
