package object

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
)

// maxRereads limits how many keys of a batch are read again at once after they have changed.
const maxRereads = 8

// A Batch is a list of values to read. It holds the memory for their results, and is pooled because
// allocating that memory would be a noticeable part of reading small values from shared memory.
type Batch struct {
	keys    [][]byte
	results []read.Result
	listed  []bool // the result was set from a listing and needs no lookup
}

var batches = sync.Pool{New: func() any { return new(Batch) }}

// NewBatch returns an empty Batch. The caller must release it.
func NewBatch() *Batch { return batches.Get().(*Batch) }

// Release ends the use of the batch and of the results that GetMany returned for it.
func (b *Batch) Release() {
	clear(b.keys)
	clear(b.results)
	*b = Batch{keys: b.keys[:0], results: b.results[:0], listed: b.listed[:0]}
	batches.Put(b)
}

var errForeignHandle = fmt.Errorf("get: %w: the item's Handle did not come from List", kvd.ErrInvalid)

// Add adds a key. With the handle and version from a listing, the batch reads that version and no
// other. With an empty handle it reads the current one.
func (b *Batch) Add(key, handle []byte, version uint64) {
	b.keys = append(b.keys, key)
	b.listed = append(b.listed, len(handle) > 0)
	// Release has zeroed the spare capacity.
	b.results = slices.Grow(b.results, 1)[:len(b.results)+1]
	if len(handle) == 0 {
		return
	}
	r := &b.results[len(b.results)-1]
	r.Version = version
	if err := r.SetManifest(handle); err != nil || !r.Manifest.Cached() {
		*r = read.Result{Err: errForeignHandle}
	}
}

// GetMany reads the values of a batch and returns their results in order. It packs the values into
// dst in that order, or allocates each if dst is nil. Nothing is written to dst after it returns.
func (ns *Namespace) GetMany(ctx context.Context, b *Batch, dst []byte, opts read.Options) []read.Result {
	pack := read.NewPacker(dst)
	if len(b.keys) == 1 && !b.listed[0] { // a single get takes fewer round trips
		r := &b.results[0]
		r.Record, r.Err = ns.finder.lookup(ctx, b.keys[0], slices.Clip(dst), opts)
		pack.Store(r)
	} else {
		ns.lookupBatch(ctx, b, pack, opts)
	}
	ns.readChunks(ctx, b.keys, b.results, pack)
	ns.rereadChanged(ctx, b, pack, opts)
	if pack != nil {
		ns.fillGaps(ctx, b, pack, len(dst), opts)
		pack.Compact(b.results)
	}
	return b.results
}

// lookupBatch looks up the keys that were not added with a handle.
func (ns *Namespace) lookupBatch(ctx context.Context, b *Batch, pack *read.Packer, opts read.Options) {
	if !slices.Contains(b.listed, true) {
		ns.finder.lookupMany(ctx, b.keys, b.results, pack, opts)
		return
	}
	var keys [][]byte
	var positions []int
	for i, key := range b.keys {
		if !b.listed[i] {
			keys = append(keys, key)
			positions = append(positions, i)
		}
	}
	if len(keys) == 0 {
		return
	}
	results := make([]read.Result, len(keys))
	ns.finder.lookupMany(ctx, keys, results, pack, opts)
	for j, i := range positions {
		b.results[i] = results[j]
	}
}

var rangePool syncutil.SlicePool[chunk.Range]

// readChunks reads the value of each result that holds a manifest.
func (ns *Namespace) readChunks(ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer) {
	pooled := rangePool.Get(0)
	defer rangePool.Put(pooled)
	ranges := *pooled
	var owners []*read.Result
	for i := range results {
		r := &results[i]
		if r.Err != nil || r.Manifest == nil || !pack.Reserve(r, r.Manifest.Size) {
			continue
		}
		if owners == nil {
			owners = make([]*read.Result, 0, len(results)-i)
		}
		ranges = append(ranges, chunk.Range{Key: keys[i], Manifest: r.Manifest, Dst: r.Data})
		owners = append(owners, r)
	}
	*pooled = ranges
	if len(ranges) == 0 {
		return
	}
	for i, result := range ns.chunks.Read(ctx, ranges) {
		if result.Err != nil {
			pack.Cancel(owners[i])
			owners[i].Err = result.Err
		}
	}
}

// rereadChanged reads the current value of each key that was replaced during the read, unless the
// batch asked for the listed version.
func (ns *Namespace) rereadChanged(ctx context.Context, b *Batch, pack *read.Packer, opts read.Options) {
	var changed []int
	for i := range b.results {
		if err := b.results[i].Err; err != nil && !b.listed[i] && isGone(err) {
			changed = append(changed, i)
		}
	}
	if len(changed) == 0 {
		return
	}
	var g errgroup.Group
	g.SetLimit(maxRereads)
	for _, i := range changed {
		g.Go(func() error {
			ns.reread(ctx, b.keys[i], &b.results[i], pack, opts)
			return nil
		})
	}
	_ = g.Wait() // errors are reported per key
}

// isGone reports whether a read has failed because the value's bytes are no longer where its record said.
func isGone(err error) bool {
	return errors.Is(err, kvd.ErrChanged) || errors.Is(err, kvd.ErrValueLost)
}

// reread replaces a result that holds no value by the key's current value.
func (ns *Namespace) reread(ctx context.Context, key []byte, r *read.Result, pack *read.Packer, opts read.Options) {
	r.Record, r.Err = ns.Get(ctx, key, nil, opts)
	pack.Store(r)
}

// fillGaps retries the values that did not fit although the destination, of the given size, has
// room for them. A value that is resized or deleted during the call leaves such a gap.
func (ns *Namespace) fillGaps(ctx context.Context, b *Batch, pack *read.Packer, size int, opts read.Options) {
	free := size
	for i := range b.results {
		free -= len(b.results[i].Data)
	}
	for i := range b.results {
		r := &b.results[i]
		tooSmall, ok := errors.AsType[*kvd.TooSmallError](r.Err)
		if !ok || tooSmall.Size > free {
			continue
		}
		pack.Compact(b.results)
		if b.listed[i] {
			r.Err = nil
			ns.readChunks(ctx, b.keys[i:i+1], b.results[i:i+1], pack)
		} else {
			ns.reread(ctx, b.keys[i], r, pack, opts)
		}
		free -= len(r.Data)
	}
}
