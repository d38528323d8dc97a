// Package writethrough makes the changes to a local writer's namespace wait for the origin. Hosts that have
// no cluster share only the origin. See docs/design/clients.md.
package writethrough

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// withdrawTimeout limits a withdrawal, which does not depend on the origin.
const withdrawTimeout = 10 * time.Second

var errWithdrawn = fmt.Errorf("%w: the upload was canceled with another change of the key", client.ErrOutcomeUnknown)

// A Waiter makes changes wait for the origin. It is safe for concurrent use.
//
// A change that the origin refuses, or does not take in time, is discarded: its program gets an error, so it
// must not take effect later, and it would block all later ones. That is safe only if no queued change has been
// acknowledged, and if none depends on an earlier one. All changes in the namespace must therefore be awaited
// one by one.
type Waiter struct {
	client *client.Client

	// mu is held while a change is discarded, so that whoever finds it gone also finds out why.
	mu      sync.Mutex
	refused map[string]refusal // by key; kept, because a discard ends the changes of all who wait for the key
}

type refusal struct {
	err error
	at  time.Time
}

// New returns a Waiter for the changes of a Client, which must be the only writer of its namespace.
func New(c *client.Client) *Waiter {
	return &Waiter{client: c, refused: map[string]refusal{}}
}

// Await waits until the origin has the changes of a key that began at since or later, or has refused one.
// It calls advanced whenever uploads make progress. If ctx is done first, it withdraws the changes.
func (w *Waiter) Await(ctx context.Context, key string, since time.Time, advanced func()) error {
	if err := w.drain(ctx, key, advanced); err != nil {
		return errors.Join(err, w.Withdraw(ctx, key))
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	r := w.refused[key]
	if r.at.Before(since) {
		return nil
	}
	return r.err
}

// Withdraw discards the queued changes of a key, even if ctx is done. The origin may already have them.
func (w *Waiter) Withdraw(ctx context.Context, key string) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), withdrawTimeout)
	defer cancel()
	var err error
	for err == nil { // a discard can leave the later changes
		err = w.client.Resolve(ctx, []byte(key), client.Discard)
	}
	// Even a request that failed may have discarded a change that someone else awaits.
	w.refused[key] = refusal{errWithdrawn, time.Now()}
	if errors.Is(err, client.ErrNotFound) {
		return nil
	}
	return fmt.Errorf("cancel the upload: %w", err)
}

// drain waits until the changes under a prefix have been uploaded or discarded.
func (w *Waiter) drain(ctx context.Context, prefix string, advanced func()) error {
	for {
		var left client.Backlog
		err := w.client.Flush(ctx, []byte(prefix), func(b client.Backlog) {
			if b.Changes < left.Changes || b.SentBytes > left.SentBytes {
				advanced()
			}
			left = b
		})
		if err == nil || ctx.Err() != nil || !isRefused(left) {
			return err
		}
		if err := w.discardRefused(ctx); err != nil {
			return err
		}
	}
}

func isRefused(b client.Backlog) bool { return b.Err != nil && !client.Retryable(b.Err) }

// discardRefused discards the change that blocks the uploads, unless another caller already has.
// Whoever awaits the change reports the refusal, or recovers from it.
func (w *Waiter) discardRefused(ctx context.Context) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	b, err := w.client.Backlog(ctx)
	if err != nil || !isRefused(b) {
		return err
	}
	if b.BlockedKey == "" {
		return b.Err
	}
	err = w.client.Resolve(ctx, []byte(b.BlockedKey), client.Discard)
	if errors.Is(err, client.ErrNotFound) {
		return nil // the origin has accepted it after all
	}
	if err != nil {
		return errors.Join(b.Err, err)
	}
	w.refused[b.BlockedKey] = refusal{b.Err, time.Now()}
	return nil
}

// A Settler returns the outcome of a change of a key, given when it began and the error of making it. It returns nil
// only once the origin has the change.
type Settler func(ctx context.Context, key []byte, began time.Time, err error) error

// Rename is like [client.Client.Rename], but settles the copy before it deletes src, so that src stays if the origin
// refuses dst. The keys must differ.
func Rename(
	ctx context.Context, c *client.Client, settle Settler, src, dst []byte, opts ...client.WriteOption,
) (client.Info, error) {
	source, err := c.Stat(ctx, src)
	if err != nil {
		return client.Info{}, err
	}
	opts = append([]client.WriteOption{client.ModTime(source.ModTime)}, opts...)
	began := time.Now()
	info, err := c.Copy(ctx, src, dst, opts...)
	if err := settle(ctx, dst, began, err); err != nil {
		return client.Info{}, err
	}
	began = time.Now()
	_, err = c.Delete(ctx, src, client.IfUnchanged(source.Version))
	err = settle(ctx, src, began, err)
	rewritten := errors.Is(err, client.ErrConflict) || errors.Is(err, client.ErrOriginConflict)
	if err != nil && !rewritten && !errors.Is(err, client.ErrNotFound) {
		return info, fmt.Errorf("%w: %w", client.ErrSourceRemains, err)
	}
	return info, nil
}
