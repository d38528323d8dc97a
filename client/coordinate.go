package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Wait blocks until a key's version differs from the given version, and returns the new version.
// Version zero stands for an absent key, so Wait(ctx, key, 0) waits for the key to exist.
//
// Wait does not report every change. If a key is written twice in quick succession, Wait may return
// only the second version. If a key is created and immediately deleted, Wait may not notice either
// change.
//
// The cluster wakes Wait when the key is written or expires, and the result comes from a
// linearizable read. Under a URL, Wait also checks every second or two for changes that were made
// outside the cluster.
//
// Wait keeps waiting through elections and outages, and Config.CallTimeout does not apply. If ctx
// ends the wait, the error wraps ctx.Err().
//
// If the namespace of the Client's URL is dropped, Wait opens the URL again, as reads do. A file
// that was written through the cluster then has the version that the bucket gives it, so Wait may
// return although the file's contents are the same.
func (c *Client) Wait(ctx context.Context, key []byte, version uint64) (uint64, error) {
	return c.core.Wait(ctx, key, version)
}

// Add atomically adds delta to a key's value, and returns the sum. The value is an int64 in decimal
// text. For example, adding 1 to "41" stores "42". An absent key counts as zero. [TTL] and
// [ContentType] apply only if Add creates the key. A key that exists keeps its expiry time and
// content type, but each Add replaces its [Metadata], as a put does.
//
// If the value is not such an integer, or if the sum would overflow, Add changes nothing and
// returns [ErrInvalid]. Its other errors are the same as for [Client.Put]. Add needs permission
// both to read and to write, and works only in a namespace that has no origin and is not immutable.
func (c *Client) Add(ctx context.Context, key []byte, delta int64, opts ...WriteOption) (sum int64, err error) {
	return c.core.Add(ctx, key, delta, unwrap(opts)...)
}

// Lock waits for the exclusive, advisory lock of a key, and takes it. The key need not exist. The
// lock excludes every other caller of Lock, even one that uses the same Client, and also excludes
// flock on mounts. Like [Client.Add], Lock returns [ErrInvalid] in a namespace that has an origin.
//
// Like [Client.Wait], Lock keeps waiting through outages. Waiters get the lock in the order of
// their calls, unless the cluster elects a new leader while they wait. Mounts and [Client.TryLock]
// do not join this queue.
//
// The Client renews its locks in the background. If it cannot renew them for as long as the
// cluster's --lock-ttl, it closes [Lock.Lost]. Only then can another Client take over one of the
// locks. Once a lock has been taken over, the cluster rejects all of this Client's writes, to any
// key, with [ErrLockLost]. For example, a paused process that has lost the lock "leader" to another
// process cannot put "checkpoint" when it resumes. The Client can write again after all of its
// locks have been unlocked, but the Writers that were already open keep failing.
func (c *Client) Lock(ctx context.Context, key []byte) (*Lock, error) {
	return wrap[Lock](c.core.Lock(ctx, key))
}

// TryLock is like [Client.Lock], but returns [ErrLocked] instead of waiting if the lock is held.
func (c *Client) TryLock(ctx context.Context, key []byte) (*Lock, error) {
	return wrap[Lock](c.core.Lock(ctx, key, core.NoWait()))
}

// A Lock is a lock that [Client.Lock] has taken. The caller must call Unlock even if the lock has
// been lost. A Lock is safe for concurrent use.
type Lock struct{ core *core.Lock }

// Token returns the fencing token, which is greater than the token of every earlier holder of the
// key's lock.
//
// A process can be paused right after it has checked its lock, and resume when another process
// holds the lock. To protect a system other than the lock's namespace, send the token with each
// request, and make the system reject tokens below the highest one that it has seen. For example,
// once a database has seen token 34, it must reject a late request with token 33. See Kleppmann,
// "How to do distributed locking" (2016).
func (l *Lock) Token() uint64 { return l.core.Token() }

// Lost returns a channel that is closed once the lock may have been lost, or has been released.
func (l *Lock) Lost() <-chan struct{} { return l.core.Lost() }

// Deadline returns the time before which nobody else can get the lock. The deadline is the time at
// which the Client sent its latest confirmed renewal, plus the cluster's --lock-ttl. Once Lost is
// closed, Deadline returns the zero time.
//
// Only the cluster that granted the lock honors the deadline. A successor (see [Dial]) starts
// without locks, so it may grant the same lock before the deadline, with a higher token.
func (l *Lock) Deadline() time.Time { return l.core.Deadline() }

// Err returns nil while the lock is certain to be held. From then on, it always returns
// [ErrLockLost]. Err reads the clock on each call, whereas Lost depends on a timer. After the
// process has been paused, Err may therefore report the loss before Lost is closed.
func (l *Lock) Err() error { return l.core.Err() }

// Unlock releases the lock. It returns [ErrLockLost] if the lock may have been lost before the
// call. If ctx ends before the release is complete, the release continues in the background.
// Further calls do nothing.
func (l *Lock) Unlock(ctx context.Context) error { return l.core.Unlock(ctx) }
