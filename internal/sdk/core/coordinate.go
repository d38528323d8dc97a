package core

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/lock"
	"github.com/kvd-io/kvd/internal/sdk/poll"
)

// redialInterval is how often a waiter tries to dial the replacement of a Client whose namespace was dropped.
const redialInterval = time.Second

// Wait blocks until a key's version differs from the given one, and returns the new version.
func (c *Client) Wait(ctx context.Context, key []byte, version uint64) (uint64, error) {
	current, err := c.wait(ctx, key, version)
	if err != nil {
		return 0, fmt.Errorf("wait for %s: %w", parse.Quote(string(key)), err)
	}
	return current, nil
}

// wait is like withReader, except that it also outlasts an outage while it dials a replacement.
func (c *Client) wait(ctx context.Context, key []byte, version uint64) (uint64, error) {
	pace := &backoff.Backoff{Min: redialInterval}
	for {
		var reader *Client
		err := poll.Until(ctx, pace, func() (done bool, err error) {
			reader, err = c.reader(ctx)
			return err == nil, err
		})
		if err != nil {
			return 0, err
		}
		current, err := reader.objects.Wait(ctx, reader.fullKey(key), version)
		if err == nil || !reader.needsReplacement() {
			return current, err
		}
	}
}

// Add atomically adds delta to a key's value, an int64 in decimal, and returns the sum.
func (c *Client) Add(ctx context.Context, key []byte, delta int64, opts ...WriteOption) (sum int64, err error) {
	o, err := writeOptions("add", opts)
	if err != nil {
		return 0, err
	}
	return c.objects.Add(ctx, c.fullKey(key), delta, o)
}

// A LockOption configures [Client.Lock].
type LockOption struct{ noWait bool }

// NoWait makes [Client.Lock] return [kvd.ErrLocked] instead of waiting.
func NoWait() LockOption { return LockOption{noWait: true} }

// Lock takes the exclusive, advisory lock of a key, which need not exist.
func (c *Client) Lock(ctx context.Context, key []byte, opts ...LockOption) (*Lock, error) {
	return c.LockWhenReady(ctx, key, func() error { return nil }, opts...)
}

// LockWhenReady is like Lock, for a caller that waits on behalf of another process. Whenever its turn has come,
// it first calls ready, which should return once that process has responded. Other waiters go ahead meanwhile.
func (c *Client) LockWhenReady(ctx context.Context, key []byte, ready func() error, opts ...LockOption) (*Lock, error) {
	l, err := c.lock(ctx, c.fullKey(key), ready, opts)
	if err != nil {
		return nil, fmt.Errorf("lock %s: %w", parse.Quote(string(key)), err)
	}
	return l, nil
}

func (c *Client) lock(ctx context.Context, key []byte, ready func() error, opts []LockOption) (*Lock, error) {
	if err := c.objects.Info().CheckKey(key); err != nil {
		return nil, err
	}
	if origin := c.Origin(); origin != "" {
		return nil, fmt.Errorf("%w: %s cannot hold locks; use a namespace without an origin, such as default",
			kvd.ErrInvalid, origin)
	}
	layers, err := c.backend.layers()
	if err != nil {
		return nil, err
	}
	if slices.Contains(opts, NoWait()) {
		return layers.Locks.TryLock(ctx, key)
	}
	return layers.Locks.Lock(ctx, key, ready)
}

// A Lock is a lock that [Client.Lock] has taken.
type Lock = lock.Handle
