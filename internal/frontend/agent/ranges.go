//go:build linux

package agent

import (
	"cmp"
	"context"
	"encoding/binary"
	"math"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// rangeSize is the size of an encoded range: the length of its key, its offset and its length.
const rangeSize = 3 * 8

// releaseHeadStart limits how long a prefetch waits for the release that makes room for it. A job's first
// release covers nearly all of its data, and can take much longer.
const releaseHeadStart = time.Second

// ranges decodes two fields, starting with the given one. The first holds the ranges, and the second their
// concatenated keys.
func (q *request) ranges(field int) ([]kvd.Range, error) {
	encoded := q.field(field)
	keys := q.field(field + 1)
	if len(encoded)%rangeSize != 0 {
		return nil, errMalformed
	}
	ranges := make([]kvd.Range, 0, len(encoded)/rangeSize)
	for b := range slices.Chunk(encoded, rangeSize) {
		n := binary.NativeEndian.Uint64(b)
		if n > uint64(len(keys)) {
			return nil, errMalformed
		}
		ranges = append(ranges, kvd.Range{
			Key:    keys[:n:n],
			Offset: int64(binary.NativeEndian.Uint64(b[8:])),
			Length: int64(binary.NativeEndian.Uint64(b[16:])),
		})
		keys = keys[n:]
	}
	return ranges, nil
}

// getRanges is like get for ranges.
func (c *conn) getRanges(ctx context.Context) error {
	ranges, err := c.req.ranges(0)
	if err != nil || len(ranges) > maxFields {
		return errMalformed
	}
	results := c.client.GetRanges(ctx, ranges, c.destination(), core.WithConsistency(c.req.consistency))
	if len(c.req.revision) > 0 {
		results = withDatasetRemedy(results)
	}
	c.resp.appendReads(results)
	return nil
}

// prefetch releases the request's first list of ranges, and prefetches its second.
func (c *conn) prefetch(ctx context.Context) error {
	finished, err := c.req.ranges(0)
	if err != nil {
		return err
	}
	wanted, err := c.req.ranges(2)
	if err != nil {
		return err
	}
	var releaseErr error
	released := make(chan struct{})
	go func() {
		defer close(released)
		releaseErr = c.client.Release(ctx, finished)
	}()
	select {
	case <-released:
	case <-time.After(releaseHeadStart):
	}
	prefetchErr := c.client.Prefetch(ctx, wanted)
	<-released
	return cmp.Or(prefetchErr, releaseErr)
}

// runOwners responds with an index into the given owners, in 16 bits, for each run that each range overlaps.
func (c *conn) runOwners(context.Context) error {
	var args struct{ Owners []core.Owner }
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	ranges, err := c.req.ranges(0)
	if err != nil || len(args.Owners) == 0 || len(args.Owners) > math.MaxUint16 {
		return errMalformed
	}
	for _, rg := range ranges {
		end := rg.Offset + rg.Length
		if rg.Offset < 0 || end < rg.Offset || rg.Length/core.RunSize > int64(maxRequestBytes-len(c.resp.buf))/2 {
			return errMalformed
		}
		if rg.Length == 0 {
			continue
		}
		for run := rg.Offset / core.RunSize; run <= (end-1)/core.RunSize; run++ {
			owner := c.client.OwnerOf(rg.Key, run*core.RunSize, args.Owners)
			c.resp.buf = binary.NativeEndian.AppendUint16(c.resp.buf, uint16(owner))
		}
	}
	return nil
}
