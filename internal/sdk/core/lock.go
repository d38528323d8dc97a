package core

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/lock"
)

// A LockMode is how a Client holds the lock of a key. A greater mode excludes more.
type LockMode int

const (
	// Unlocked means that the Client does not hold the lock.
	Unlocked = LockMode(kvdv1.LockMode_LOCK_MODE_UNSPECIFIED)
	// Shared excludes other Clients' exclusive locks.
	Shared = LockMode(kvdv1.LockMode_LOCK_MODE_SHARED)
	// Exclusive excludes all locks of other Clients.
	Exclusive = LockMode(kvdv1.LockMode_LOCK_MODE_EXCLUSIVE)
)

// SetLock sets the mode in which the Client holds the advisory lock of a key, which need not exist. It
// does not wait for other Clients, but returns [kvd.ErrLocked]. If raising the mode fails, the Client keeps
// the previous one. Lowering it always takes effect, although after an error others may see that late.
// Calls for one key must not be concurrent, or mixed with [Client.Lock].
//
// The Client renews its locks in the background. If it is unreachable for the cluster's
// --lock-ttl, another Client can take one of them, and this one then loses all. From that moment the
// cluster rejects all of its writes and deletes, of any key, with [kvd.ErrLockLost]. That lasts until it has
// unlocked every key, and for good for the Writers that are open by then. Time in which the cluster is
// down does not count against a lock.
//
// A direct Client keeps its locks in the bucket, where they last for 15 seconds without a renewal. It refuses a
// lock with a [*LeasedError], and an exclusive one with ENOLCK if the bucket has no conditional writes.
func (c *Client) SetLock(ctx context.Context, key []byte, mode LockMode) error {
	locks, err := c.locksFor(key, mode)
	if err != nil {
		return err
	}
	return locks.Set(ctx, c.fullKey(key), kvdv1.LockMode(mode))
}

// ConflictingLock returns the mode of another Client's lock because of which [Client.SetLock] would return
// [kvd.ErrLocked], or Unlocked if there is none.
func (c *Client) ConflictingLock(ctx context.Context, key []byte, mode LockMode) (LockMode, error) {
	locks, err := c.locksFor(key, mode)
	if err != nil {
		return Unlocked, err
	}
	blocker, err := locks.Blocker(ctx, c.fullKey(key), kvdv1.LockMode(mode))
	return LockMode(blocker), err
}

// A lockTable holds a Client's locks. It is a [lock.Table] or a [lock.BucketTable].
type lockTable interface {
	Set(ctx context.Context, key []byte, mode kvdv1.LockMode) error
	Blocker(ctx context.Context, key []byte, mode kvdv1.LockMode) (kvdv1.LockMode, error)
	State() lock.State
}

func (c *Client) lockTable() (lockTable, error) {
	if direct, ok := c.backend.(*directBackend); ok {
		return direct.locks, nil
	}
	layers, err := c.backend.layers()
	if err != nil {
		return nil, err
	}
	return layers.Locks, nil
}

// locksFor checks the arguments of a call, and returns the table that serves it.
func (c *Client) locksFor(key []byte, mode LockMode) (lockTable, error) {
	locks, err := c.lockTable()
	if err != nil {
		return nil, fmt.Errorf("lock: %w", err)
	}
	if mode < Unlocked || mode > Exclusive {
		return nil, fmt.Errorf("lock: %w: unknown mode %d", kvd.ErrInvalid, mode)
	}
	if err := c.CheckKey(key); err != nil {
		return nil, fmt.Errorf("lock: %w", err)
	}
	return locks, nil
}

// A LeasedError is the [kvd.ErrLocked] of a direct Client.
type LeasedError = lock.LeasedError

// ErrReservationLost is the [kvd.ErrLockLost] of a put with [Reserved]. Unlike the loss of a lock, it fails no
// other write.
var ErrReservationLost = lock.ErrReservationLost

// LockState is for a caller of [Client.SetLock] that caches reads or buffers writes.
type LockState = lock.State

// LockState returns the Client's current LockState.
func (c *Client) LockState() LockState {
	locks, err := c.lockTable()
	if err != nil {
		return LockState{}
	}
	return locks.State()
}

// ReleaseIdleLeases deletes the hidden objects under prefix that a direct Client has kept after its locks ended.
// It does nothing for other Clients.
func (c *Client) ReleaseIdleLeases(ctx context.Context, prefix []byte) {
	if direct, ok := c.backend.(*directBackend); ok {
		direct.locks.ReleaseIdle(ctx, c.fullPrefix(prefix))
	}
}

// ClearLeases is like [Client.ReleaseIdleLeases] for a directory that has been emptied. It also deletes the objects
// that crashed clients have left there, in the background. Each would keep the directory in its parent's listing.
func (c *Client) ClearLeases(ctx context.Context, dir []byte) {
	if direct, ok := c.backend.(*directBackend); ok {
		direct.locks.ReleaseIdle(ctx, c.fullPrefix(dir))
		direct.locks.RevokeAbandoned(c.fullPrefix(dir))
	}
}
