package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/api/kvd"
)

// deleteBatchKeys is the number of keys that DeletePrefix removes at a time if their order does not matter.
const deleteBatchKeys = 4096

// DeletePrefix removes the keys with the given prefix, and returns how many it has removed.
func (c *Client) DeletePrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	switch {
	case len(prefix) == 0:
		err = fmt.Errorf("%w: the prefix is empty; to delete every key, list them and use DeleteMany", kvd.ErrInvalid)
	case !c.Writable():
		err = c.CheckKey(prefix) // says why
	case c.WritesBack():
		deleted, err = c.deleteNewestFirst(ctx, prefix)
	default:
		deleted, err = c.deleteInBatches(ctx, prefix)
	}
	if err != nil {
		return deleted, fmt.Errorf("delete prefix %q: %w", prefix, err)
	}
	return deleted, nil
}

// deleteNewestFirst never leaves the origin with a completion marker that lacks the files written before it.
// It therefore stops at a key that has changed since the listing, which may be such a marker.
func (c *Client) deleteNewestFirst(ctx context.Context, prefix []byte) (deleted int64, err error) {
	items, _, err := c.ListInWriteOrder(ctx, prefix, nil)
	if err != nil {
		return 0, err
	}
	for _, it := range slices.Backward(items) {
		switch _, err := c.Delete(ctx, it.Key, IfUnchanged(it.Version)); {
		case err == nil:
			deleted++
		case errors.Is(err, kvd.ErrNotFound):
		case errors.Is(err, kvd.ErrConflict):
			return deleted, fmt.Errorf("%q was written meanwhile; stop its writer, and delete again: %w", it.Key, err)
		default:
			return deleted, err
		}
	}
	return deleted, nil
}

func (c *Client) deleteInBatches(ctx context.Context, prefix []byte) (deleted int64, err error) {
	var keys [][]byte
	flush := func() (failure error) {
		for _, r := range c.DeleteMany(ctx, keys) {
			if r.Err == nil {
				deleted++
			} else if !errors.Is(r.Err, kvd.ErrNotFound) {
				failure = cmp.Or(failure, r.Err)
			}
		}
		keys = keys[:0]
		return failure
	}
	for it, err := range c.List(ctx, prefix, KeysOnly(), ListConsistency(kvd.Linearizable)) {
		if err != nil {
			return deleted, err
		}
		keys = append(keys, it.Key)
		if len(keys) < deleteBatchKeys {
			continue
		}
		if err := flush(); err != nil {
			return deleted, err
		}
	}
	err = flush()
	return deleted, err
}
