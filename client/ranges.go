package client

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// A Range is the Length bytes at Offset in a key's value.
type Range struct {
	Key            []byte
	Offset, Length int64
}

// GetRanges is like [Client.GetMany] for parts of values, such as the samples in tar files. It looks up
// each key once, batches the READs to each node, and transfers only the 32 KiB blocks that the ranges overlap.
// All ranges of a key come from one version. To read the same version in every call, use [Client.At].
//
// A range that is not entirely within its value fails with [ErrInvalid]. If dst is not nil and no range
// fails, they are stored in it back to back and in order.
func (c *Client) GetRanges(ctx context.Context, ranges []Range, dst []byte, opts ...ReadOption) []Result {
	return newResults(c.objects.GetRanges(ctx, c.fullRanges(ranges), dst, c.readOptions(opts)))
}

// Prefetch makes the nodes of a cache namespace fetch the ranges that they lack, in order, and waits until they
// have. It continues after a range has failed, and returns the first error. A job whose data exceeds the cache
// calls it for what it will read next, after a [Client.Release] of what it has read.
//
// Unlike a read, Prefetch evicts chunks of the namespace that are in use if there is no other room. Unlike
// [Client.Warm], it takes no more from other namespaces than a read would, so a read-only token suffices.
func (c *Client) Prefetch(ctx context.Context, ranges []Range) error {
	return c.sendHints(ctx, "prefetch", kvdv1.FetchRequest_MODE_PREFETCH, ranges)
}

// Release makes the chunks that the ranges overlap the first that the nodes evict when they need room. It
// removes nothing. A later read or Prefetch of a chunk undoes it. A read-only token suffices.
func (c *Client) Release(ctx context.Context, ranges []Range) error {
	return c.sendHints(ctx, "release", kvdv1.FetchRequest_MODE_RELEASE, ranges)
}

func (c *Client) sendHints(ctx context.Context, op string, mode kvdv1.FetchRequest_Mode, ranges []Range) error {
	c, err := c.connect(ctx)
	if err != nil {
		return err
	}
	origin, err := c.objects.Origin(op)
	if err != nil {
		return err
	}
	if err := origin.SendHints(ctx, mode, c.fullRanges(ranges), c.readOptions(nil)); err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	return nil
}

func (c *Client) fullRanges(ranges []Range) []object.Range {
	full := make([]object.Range, len(ranges))
	for i, rg := range ranges {
		full[i] = object.Range{Key: c.fullKey(rg.Key), Offset: rg.Offset, Length: rg.Length}
	}
	return full
}
