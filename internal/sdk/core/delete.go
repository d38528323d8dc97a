package core

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
)

// DeletePrefix removes the keys with the given prefix, and returns how many it has removed. See
// [UnambiguousPrefix] for the prefixes that it refuses.
func (c *Client) DeletePrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	deleted, err = c.deletePrefix(ctx, prefix, UnambiguousPrefix)
	if errors.Is(err, ErrAmbiguousPrefix) {
		err = fmt.Errorf("%w, or call DeleteLiteralPrefix", err)
	}
	return deleted, err
}

// DeleteLiteralPrefix is like [Client.DeletePrefix], but accepts an ambiguous prefix.
func (c *Client) DeleteLiteralPrefix(ctx context.Context, prefix []byte) (deleted int64, err error) {
	return c.deletePrefix(ctx, prefix, LiteralPrefix)
}

func (c *Client) deletePrefix(ctx context.Context, prefix []byte, mode PrefixMode) (deleted int64, err error) {
	if len(prefix) == 0 {
		err = fmt.Errorf("%w: the prefix is empty; to delete every key, list them and use DeleteMany", kvd.ErrInvalid)
	} else {
		_, err = c.DeleteTree(ctx, prefix, mode, func(keys, _ int64) { deleted += keys })
	}
	if err != nil {
		return deleted, fmt.Errorf("delete prefix %s: %w", parse.Quote(string(prefix)), err)
	}
	return deleted, nil
}

// DeleteTree is like [Client.DeletePrefix], but accepts an empty prefix, and the mode says how to read the prefix.
// As it proceeds, it calls deleted with the number of keys that it has just removed and the size of their values.
// It describes the names that remain because the listing omits them.
func (c *Client) DeleteTree(
	ctx context.Context, prefix []byte, mode PrefixMode, deleted func(keys, bytes int64),
) (kvd.Skipped, error) {
	if err := checkSize("prefix", prefix); err != nil {
		return kvd.Skipped{}, err
	}
	if !c.Writable() {
		return kvd.Skipped{}, c.CheckKey(prefix) // says why
	}
	if !c.WritesBack() {
		return kvd.Skipped{}, c.objects.DeletePrefix(ctx, c.fullPrefix(prefix), deleted)
	}
	if err := c.CheckBoundaries(prefix); err != nil {
		return kvd.Skipped{}, err
	}
	items, skipped, err := c.ListInWriteOrder(ctx, prefix)
	if err != nil {
		return skipped, err
	}
	if err := mode.check(items, prefix); err != nil {
		return skipped, err
	}
	return skipped, c.DeleteNewestFirst(ctx, items, func(it kvd.Item) { deleted(1, it.Size) })
}

// DeleteInOrder is like [Client.DeleteTree] for some keys of a Client that [Client.WritesBack].
func (c *Client) DeleteInOrder(ctx context.Context, keys []string, deleted func(keys, bytes int64)) error {
	for _, key := range keys {
		if err := c.CheckBoundary([]byte(key)); err != nil {
			return err
		}
	}
	items, err := c.inWriteOrder(ctx, c.listKeys(ctx, keys))
	if err != nil {
		return err
	}
	return c.DeleteNewestFirst(ctx, items, func(it kvd.Item) { deleted(1, it.Size) })
}

// DeleteNewestFirst removes the items of [Client.ListInWriteOrder], and calls deleted with each that still existed.
// It deletes the items of a wave concurrently, so the caller must not reorder any.
//
// It never leaves the origin with a completion marker that lacks the files written before it. It therefore
// stops with [kvd.ErrConflict] at a key that has changed since the listing, which may be such a marker. Other
// keys of the same wave may be deleted by then.
func (c *Client) DeleteNewestFirst(ctx context.Context, items []kvd.Item, deleted func(kvd.Item)) error {
	return c.objects.DeleteNewestFirst(ctx, c.prefix, items, deleted)
}
