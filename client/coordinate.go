package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Wait blocks until a key's version differs from the given one, and returns the new version. Zero
// stands for an absent key, so Wait(ctx, key, 0) waits for the key to exist. It may skip versions, and
// miss a key that is created and deleted at once.
//
// The cluster wakes Wait when the key is written or expires, and the result is that of a linearizable
// read. Under a URL, Wait also looks for changes made outside the cluster every second or two.
//
// Wait outlasts elections and outages, and Config.CallTimeout does not apply. If ctx ends the wait,
// the error wraps ctx.Err().
//
// If the namespace of the Client's URL is dropped, Wait opens the URL again, as reads do. A file that
// was written through the cluster then has the version that the bucket gives it, so Wait may return
// although the file's contents are the same.
func (c *Client) Wait(ctx context.Context, key []byte, version uint64) (uint64, error) {
	return c.core.Wait(ctx, key, version)
}

// Add atomically adds delta to a key's value, an int64 in decimal, and returns the sum. An absent key
// counts as zero. [TTL] and attributes apply only if Add creates the key.
//
// Add returns [ErrInvalid] without changing anything if the value is no such integer or the sum would overflow,
// and otherwise the same errors as [Client.Put]. It needs the rights to read and to write a namespace that has no
// origin and is not immutable.
func (c *Client) Add(ctx context.Context, key []byte, delta int64, opts ...WriteOption) (sum int64, err error) {
	return c.core.Add(ctx, key, delta, unwrap(opts)...)
}

// Lock takes the exclusive, advisory lock of a key, which need not exist. It excludes other callers of
// any Client, including this one, and flock on mounts. Like [Client.Add], it returns [ErrInvalid] in a
// namespace that has an origin.
//
// Lock outlasts outages as [Client.Wait] does. Waiters get the lock in the order of their calls, unless
// the cluster elects a new leader meanwhile. Mounts and [Client.TryLock] do not queue.
//
// The Client renews its locks in the background. If it fails to for the cluster's --lock-ttl, it closes
// [Lock.Lost], and only then can another Client take one of them. From that moment the cluster rejects
// all of this Client's writes, of any key, with [ErrLockLost]. That lasts until all its locks have been
// unlocked, and for good for the Writers that are open by then.
func (c *Client) Lock(ctx context.Context, key []byte) (*Lock, error) {
	return wrap[Lock](c.core.Lock(ctx, key))
}

// TryLock is like [Client.Lock], but returns [ErrLocked] instead of waiting.
func (c *Client) TryLock(ctx context.Context, key []byte) (*Lock, error) {
	return wrap[Lock](c.core.Lock(ctx, key, core.NoWait()))
}

// A Lock is a lock that [Client.Lock] has taken. It must be unlocked even if it is lost. It is safe for
// concurrent use.
type Lock struct{ core *core.Lock }

// Token returns the fencing token, which is greater than those of the key's earlier lock holders.
//
// A process can be paused after it has checked its lock, and go on when another has it. To protect a
// system other than the lock's namespace, send it the token with each request, and have it reject tokens
// below the highest that it has seen. See Kleppmann, "How to do distributed locking" (2016).
func (l *Lock) Token() uint64 { return l.core.Token() }

// Lost returns a channel that is closed once the lock may be lost, or has been released.
func (l *Lock) Lost() <-chan struct{} { return l.core.Lost() }

// Deadline returns the time before which nobody else can get the lock. That is --lock-ttl after the
// latest confirmed renewal was sent. It returns the zero time once Lost is closed.
//
// The deadline binds only the cluster that granted the lock. A successor (see [Dial]) starts without
// locks, and may grant this one earlier, with a higher token.
func (l *Lock) Deadline() time.Time { return l.core.Deadline() }

// Err returns nil while the lock is certain to be held, and [ErrLockLost] ever after. It reads the
// clock, whereas Lost depends on a timer, which may be late after a pause.
func (l *Lock) Err() error { return l.core.Err() }

// Unlock releases the lock, and returns [ErrLockLost] if it may have been lost before. If ctx ends
// first, the release continues in the background. Further calls do nothing.
func (l *Lock) Unlock(ctx context.Context) error { return l.core.Unlock(ctx) }
