package core

import (
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// GetRanges is like [Client.GetMany] for parts of values, such as the samples in tar files.
func (c *Client) GetRanges(ctx context.Context, ranges []kvd.Range, dst []byte, opts ...ReadOption) []kvd.Result {
	return batchWithReader(ctx, c, len(ranges), func(c *Client) []kvd.Result {
		return c.countGets(newResults(c.objects.GetRanges(ctx, c.fullRanges(ranges), dst, c.readOptions(opts))), opts)
	})
}

// GetRangesInto is like [Client.GetRanges], but stores ranges[i] in dsts[i], which must have its length.
func (c *Client) GetRangesInto(
	ctx context.Context, ranges []kvd.Range, dsts [][]byte, opts ...ReadOption,
) []kvd.Result {
	return batchWithReader(ctx, c, len(ranges), func(c *Client) []kvd.Result {
		full := c.fullRanges(ranges)
		for i := range full {
			full[i].Dst = dsts[i]
		}
		return c.countGets(newResults(c.objects.GetRanges(ctx, full, nil, c.readOptions(opts))), opts)
	})
}

// Prefetch makes the nodes of a cache namespace fetch the ranges that they lack, in order, and waits until they have.
func (c *Client) Prefetch(ctx context.Context, ranges []kvd.Range) error {
	return c.sendHints(ctx, "prefetch", kvdv1.FetchRequest_MODE_PREFETCH, ranges)
}

// Release makes the chunks that the ranges overlap the first that the nodes evict when they need room.
func (c *Client) Release(ctx context.Context, ranges []kvd.Range) error {
	return c.sendHints(ctx, "release", kvdv1.FetchRequest_MODE_RELEASE, ranges)
}

func (c *Client) sendHints(ctx context.Context, op string, mode kvdv1.FetchRequest_Mode, ranges []kvd.Range) error {
	c, origin, err := c.connectOrigin(ctx, op)
	if err != nil {
		return err
	}
	if err := origin.SendHints(ctx, mode, c.fullRanges(ranges), c.readOptions(nil)); err != nil {
		return fmt.Errorf("%s: %w", op, err)
	}
	return nil
}

func (c *Client) fullRanges(ranges []kvd.Range) []object.Range {
	full := make([]object.Range, len(ranges))
	for i, rg := range ranges {
		full[i] = object.Range{Key: c.fullKey(rg.Key), Offset: rg.Offset, Length: rg.Length}
	}
	return full
}
