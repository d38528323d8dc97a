package object

import (
	"cmp"
	"context"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// A Range is a part of a key's value, in bytes.
type Range struct {
	Key            []byte
	Offset, Length int64
	// Dst, unless it is nil, is where GetRanges stores the range. It has Length bytes.
	Dst []byte
}

// check returns an error unless the lookup of the range's key has found a value that contains the range.
func (rg Range) check(found *read.Result) error {
	if found.Err != nil {
		return found.Err
	}
	o := Object{Record: found.Record}
	if size := o.Size(); rg.Offset < 0 || rg.Length < 0 || rg.Length > size-rg.Offset {
		return fmt.Errorf("%w: the range of %d bytes at offset %d is not within %q, which has %d bytes",
			kvd.ErrInvalid, rg.Length, rg.Offset, rg.Key, size)
	}
	return nil
}

// lookupRanges looks up each distinct key once. It returns the result for each range.
func (ns *Namespace) lookupRanges(ctx context.Context, ranges []Range, opts read.Options) []*read.Result {
	keys := make([][]byte, 0, len(ranges))
	results := make([]read.Result, len(ranges))
	byKey := make(map[string]*read.Result, len(ranges))
	found := make([]*read.Result, len(ranges))
	for i, rg := range ranges {
		found[i] = byKey[string(rg.Key)]
		if found[i] == nil {
			found[i] = &results[len(keys)]
			byKey[string(rg.Key)] = found[i]
			keys = append(keys, rg.Key)
		}
	}
	if len(keys) > 0 {
		ns.finder.lookupMany(ctx, keys, results[:len(keys)], nil, opts)
	}
	return found
}

// GetRanges reads ranges and returns their results in order. It packs those without a destination of their
// own into dst, or allocates each if dst is nil. All ranges of a key come from one version: if that is
// replaced and its chunks are removed during the read, GetRanges starts over.
func (ns *Namespace) GetRanges(ctx context.Context, ranges []Range, dst []byte, opts read.Options) []read.Result {
	found := ns.lookupRanges(ctx, ranges, opts)
	for {
		results := ns.readRanges(ctx, ranges, found, read.NewPacker(dst))
		replaced := map[*read.Result]bool{}
		for i, rg := range ranges {
			value := found[i]
			if !isGone(results[i].Err) || value.Err != nil || replaced[value] {
				continue
			}
			replaced[value] = true
			current, err := ns.readInstead(ctx, &Object{Key: rg.Key, Record: value.Record}, nil, results[i].Err)
			if err != nil {
				value.Err = err
			} else {
				value.Record = current.Record
			}
		}
		if len(replaced) == 0 {
			return results
		}
	}
}

// readRanges makes one attempt to read each range from the value that was found for it.
func (ns *Namespace) readRanges(
	ctx context.Context, ranges []Range, found []*read.Result, pack *read.Packer,
) []read.Result {
	results := make([]read.Result, len(ranges))
	pooled := rangePool.Get(len(ranges))
	defer rangePool.Put(pooled)
	reads := *pooled
	positions := make([]int, 0, len(ranges))
	for i, rg := range ranges {
		r := &results[i]
		value := found[i]
		r.Err = rg.check(value)
		if r.Err != nil {
			continue
		}
		r.Data = rg.Dst
		if r.Data == nil && !pack.Reserve(r, rg.Length) {
			continue
		}
		r.Version = value.Version
		r.Expiry = value.Expiry
		if value.Manifest == nil {
			copy(r.Data, value.Data[rg.Offset:])
			continue
		}
		reads = append(reads, chunk.Range{Key: rg.Key, Manifest: value.Manifest, Offset: rg.Offset, Dst: r.Data})
		positions = append(positions, i)
	}
	*pooled = reads
	if len(reads) == 0 {
		return results
	}
	for j, result := range ns.chunks.Read(ctx, reads) {
		results[positions[j]].Err = result.Err
	}
	return results
}

// SendHints is like chunk.Reader.SendHints. It ignores the values that are not read from the origin.
func (o Origin) SendHints(ctx context.Context, mode kvdv1.FetchRequest_Mode, ranges []Range, opts read.Options) error {
	var hints []chunk.Hint
	var firstErr error
	for i, value := range o.ns.lookupRanges(ctx, ranges, opts) {
		rg := ranges[i]
		if err := rg.check(value); err != nil {
			firstErr = cmp.Or(firstErr, err)
			continue
		}
		if value.Manifest != nil && value.Manifest.Cached() {
			hints = append(hints, chunk.Hint{Key: rg.Key, Manifest: value.Manifest, Offset: rg.Offset, Length: rg.Length})
		}
	}
	err := o.ns.layers.Chunks.SendHints(ctx, mode, hints)
	return cmp.Or(firstErr, err)
}
