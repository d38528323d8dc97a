package frontend

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/stack"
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

// Lock sets the mode in which the Client holds the advisory lock of a key, which need not exist. It
// does not wait for other Clients, but returns [client.ErrLocked]. If raising the mode fails, the Client keeps
// the previous one. Lowering it always takes effect, although after an error others may see that late.
// Calls for one key must not be concurrent, or mixed with [client.Client.Lock].
//
// The Client renews its locks in the background. If it is unreachable for the cluster's
// --lock-ttl, another Client can take one of them, and this one then loses all. From that moment the
// cluster rejects all of its writes and deletes, of any key, with [client.ErrLockLost]. That lasts until it has
// unlocked every key, and for good for the Writers that are open by then. Time in which the cluster is
// down does not count against a lock.
func Lock(ctx context.Context, c *client.Client, key []byte, mode LockMode) error {
	if err := checkLock(c, key, mode); err != nil {
		return err
	}
	layers := stack.Of(c)
	return layers.Locks.Set(ctx, layers.Key(key), kvdv1.LockMode(mode))
}

// ConflictingLock returns the mode of another Client's lock because of which [Lock] would return
// [client.ErrLocked], or Unlocked if there is none.
func ConflictingLock(ctx context.Context, c *client.Client, key []byte, mode LockMode) (LockMode, error) {
	if err := checkLock(c, key, mode); err != nil {
		return Unlocked, err
	}
	layers := stack.Of(c)
	blocker, err := layers.Locks.Blocker(ctx, layers.Key(key), kvdv1.LockMode(mode))
	return LockMode(blocker), err
}

func checkLock(c *client.Client, key []byte, mode LockMode) error {
	layers := stack.Of(c)
	if layers.Direct != nil {
		return fmt.Errorf("lock: %w", object.ErrNeedsCluster)
	}
	if mode < Unlocked || mode > Exclusive {
		return fmt.Errorf("lock: %w: unknown mode %d", client.ErrInvalid, mode)
	}
	if err := CheckKey(c, key); err != nil {
		return fmt.Errorf("lock: %w", err)
	}
	return nil
}

// LockState is for a caller of [Lock] that caches reads or buffers writes. Both fields only grow.
type LockState struct {
	// Handovers has changed after a call to Lock if another Client has held an exclusive lock since the
	// previous one. What was read before may then be out of date.
	Handovers uint64
	// Losses changes when the Client unlocks the last of the keys that it has lost. What was buffered
	// before must then not be written. Check it after creating the Writer.
	Losses uint64
}

// LockStateOf returns the Client's current LockState.
func LockStateOf(c *client.Client) LockState {
	layers := stack.Of(c)
	if layers.Direct != nil {
		return LockState{}
	}
	return LockState(layers.Locks.State())
}

// A Reservation is the sole right to create a key, for a caller that must know of a conflict before it
// has the value. It excludes other Reservations of the key, but neither locks nor ordinary writes.
//
// The Client renews it like a lock. If the Client is closed or unreachable for the cluster's --lock-ttl,
// another can take it over. That fails the put for which it was made, and nothing else.
type Reservation struct{ held *lock.Reservation }

// Reserve reserves a key. It returns [client.ErrConflict] if the key exists or is reserved, even by this Client.
// The caller must pass the result to [Reserved], or release it; deferring Release is always safe.
func Reserve(ctx context.Context, c *client.Client, key []byte) (*Reservation, error) {
	layers := stack.Of(c)
	held, err := layers.Objects.Reserve(ctx, layers.Key(key))
	if err != nil {
		return nil, fmt.Errorf("reserve: %w", err)
	}
	return &Reservation{held: held}, nil
}

// Release ends the Reservation, unless a put has. If ctx is done before the cluster has answered, other
// Clients see that late.
func (r *Reservation) Release(ctx context.Context) { r.held.Release(ctx) }

// Reserved is like [client.IfAbsent] for the put of the key that r reserves. The put ends r if it succeeds, and
// fails with [client.ErrReservationLost] if r has ended.
func Reserved(r *Reservation) client.WriteOption {
	return stack.Reserved(r.held).(client.WriteOption)
}
