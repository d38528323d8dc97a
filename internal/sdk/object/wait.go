package object

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/poll"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// originPollInterval is how often a waiter looks for changes that do not pass through its key's shard,
// such as another program's.
const originPollInterval = time.Second

// Wait returns a key's version once it differs from old. The version of an absent key is zero.
func (ns *Namespace) Wait(ctx context.Context, key []byte, old uint64) (version uint64, err error) {
	if ns.fixed != nil {
		return 0, fmt.Errorf("%w: a revision never changes; wait without naming one", kvd.ErrInvalid)
	}
	if err := ns.Info().CheckKey(key); err != nil {
		return 0, err
	}
	// Accepting metadata of this age lets all waiters of a key share one lookup in each interval,
	// so that the load on the origin does not grow with their number.
	cached := ns.withAges(func(a *maxAges) { *a = maxAges{ttl: originPollInterval, listing: originPollInterval} })
	opts := read.Options{Consistency: read.Linearizable, OmitValue: true, Unreported: true}
	changed := func() (bool, error) {
		o, err := cached.Lookup(ctx, key, opts)
		if err != nil && !errors.Is(err, kvd.ErrNotFound) {
			return false, err
		}
		version = o.Version
		return version != old, nil
	}
	if ns.direct != nil {
		err = poll.Until(ctx, &backoff.Backoff{Min: originPollInterval}, changed)
	} else {
		err = ns.waitInCluster(ctx, ns.Info().StoredKey(key), changed)
	}
	if err != nil {
		return 0, err
	}
	return version, nil
}

// waitInCluster waits until changed, which reads a stored key, returns true.
func (ns *Namespace) waitInCluster(ctx context.Context, key []byte, changed func() (bool, error)) error {
	// A key that has changed already needs no long poll of the shard's leader.
	if done, err := changed(); done || (err != nil && !conn.Retryable(err)) {
		return err
	}
	cluster := ns.layers.Cluster
	_, shard := cluster.Namespace().HashKey(key)
	return poll.Until(ctx, cluster.NewBackoff(shard.ID), func() (bool, error) {
		p, err := poll.Key(ctx, cluster, key)
		if conn.Retryable(err) {
			if done, err := changed(); done || err != nil {
				return done, err
			}
		}
		if err != nil {
			return false, err
		}
		defer p.Close()
		// The long poll reports only the writes that follow its start, so the key is read again in
		// case it has changed since the previous check.
		if !chaos.Broken(chaos.WaitUnchecked) {
			if done, err := changed(); done || err != nil {
				return done, err
			}
		}
		for {
			event, err := p.Wait(ctx, ns.nextOriginPoll())
			if err != nil {
				return false, err
			}
			if done, err := changed(); done || err != nil || event != poll.Ticked {
				return done, err
			}
		}
	})
}

// nextOriginPoll returns a channel that says when to ask the origin again, or nil if there is no origin.
func (ns *Namespace) nextOriginPoll() <-chan time.Time {
	if ns.Info().Origin == "" {
		return nil
	}
	return time.After(originPollInterval)
}
