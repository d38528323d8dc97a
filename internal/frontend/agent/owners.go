//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"math"
	"runtime"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// ownersBlock is the number of positions that one goroutine looks up at a time.
const ownersBlock = 8192

// owners responds with the result of core.Client.Owners.
func (c *conn) owners(ctx context.Context) (err error) {
	c.resp.Result, err = c.client.Owners(ctx)
	return err
}

// ownerOf responds with an index into the given owners, in 16 bits, for each of some keys. Those are
// the request's fields or, if it has a count, that many objects of the listing of its first field.
func (c *conn) ownerOf(ctx context.Context) error {
	var args struct {
		Owners       []core.Owner
		Start, Count int64
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	if len(args.Owners) == 0 || len(args.Owners) > math.MaxUint16 || args.Count < 0 || args.Count > maxRequestBytes {
		return errMalformed
	}
	indexes := make([]uint16, args.Count)
	if args.Count == 0 {
		for _, key := range c.req.fields {
			indexes = append(indexes, uint16(c.client.OwnerOf(key, 0, args.Owners)))
		}
	} else if err := c.findListedOwners(ctx, args.Owners, args.Start, indexes); err != nil {
		return err
	}
	for _, i := range indexes {
		c.resp.buf = binary.NativeEndian.AppendUint16(c.resp.buf, i)
	}
	return nil
}

// findListedOwners fills indexes for the objects from position start on.
func (c *conn) findListedOwners(ctx context.Context, owners []core.Owner, start int64, indexes []uint16) error {
	listing, err := c.openListing(ctx, c.req.field(0))
	if err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(runtime.GOMAXPROCS(0))
	for first := 0; first < len(indexes); first += ownersBlock {
		g.Go(func() error {
			positions := make([]int64, min(ownersBlock, len(indexes)-first))
			for i := range positions {
				positions[i] = start + int64(first+i)
			}
			items, err := listing.Items(ctx, positions)
			for i, item := range items {
				indexes[first+i] = uint16(c.client.OwnerOf(item.Key, 0, owners))
			}
			return err
		})
	}
	return g.Wait()
}
