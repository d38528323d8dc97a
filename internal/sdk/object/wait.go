package object

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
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
	// The shard's index moves with every write of another key, which is no reason to ask the origin again.
	cached := ns.withAges(func(a *maxAges) { *a = maxAges{ttl: originPollInterval, listing: originPollInterval} })
	opts := read.Options{Consistency: read.Linearizable, OmitValue: true, Unreported: true}
	var changed poll.Condition
	changed.Check = func() (bool, error) {
		o, err := cached.Lookup(ctx, key, opts)
		if err != nil && !errors.Is(err, kvd.ErrNotFound) {
			return false, err
		}
		version = o.Version
		return version != old, nil
	}
	changed.Applied = func() (uint64, bool) {
		if ns.direct != nil {
			return 0, true // there are no shards
		}
		return ns.layers.Records.Applied(ctx, ns.Info().StoredKey(key))
	}
	if ns.Info().Origin != "" {
		changed.MaxAge = originPollInterval
	}
	if err := changed.Wait(ctx); err != nil {
		return 0, err
	}
	return version, nil
}
