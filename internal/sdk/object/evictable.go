package object

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/write"
	"github.com/kvd-io/kvd/storage/layout"
)

// In a namespace that evicts, the chunks of a large value are cached instead of replicated. A put
// sends the chunks to the node that owns them, and gets a receipt that identifies each stored chunk.
// It then commits a manifest that lists the receipts.
//
// Reads need no special handling. A chunk counts as gone only after the value's record has
// been removed, so an evicted value looks as if it had been deleted during the read.

const (
	// A batch is stored and committed in groups of about this size, which bounds its uncommitted chunks.
	evictableGroupBytes   = 32 << 20
	evictableGroupEntries = 1024
	// maxDraftRuns limits the runs of chunks that a draft has in flight. A run is up to
	// layout.RunChunks consecutive chunks, which are sent together.
	maxDraftRuns = 8
)

// errEvicts refuses an operation that builds on bytes which may vanish at any time.
var errEvicts = fmt.Errorf("%w: the namespace evicts; put the whole value, or use a namespace without --evict",
	kvd.ErrInvalid)

// evictableDestination is the destination of a namespace that evicts.
type evictableDestination struct{ clusterDestination }

func (d evictableDestination) isLarge(size int64) bool {
	return size > int64(min(d.ns.inlineLimit(), layout.MaxEvictableInline))
}

func (d evictableDestination) newValue(key []byte) *evictableValue {
	v := &evictableValue{chunkSize: min(d.ns.inlineLimit(), layout.ChunkSize)}
	// The key is cloned because the Putter uses it in background requests that keep the chunks from
	// expiring. One of those may still be running when the caller reuses its buffer.
	v.Key = bytes.Clone(key)
	_, _ = rand.Read(v.WriteID[:]) // never fails
	return v
}

func (evictableDestination) openBase(context.Context, []byte) (*Reader, error) { return nil, errEvicts }

func (d evictableDestination) put(ctx context.Context, p put, value []byte) (uint64, error) {
	if !d.isLarge(int64(len(value))) {
		return d.ns.commit(ctx, &p, value, nil)
	}
	result := d.putGroup(ctx, []kvd.Entry{{Key: p.key, Value: value}}, p.WriteOptions)[0]
	return result.Version, result.Err
}

func (d evictableDestination) putMany(ctx context.Context, entries []kvd.Entry, opts WriteOptions) []kvd.WriteResult {
	results := make([]kvd.WriteResult, 0, len(entries))
	for len(entries) > 0 {
		n, size := 0, 0
		for ; n < min(len(entries), evictableGroupEntries) && size < evictableGroupBytes; n++ {
			size += len(entries[n].Value)
		}
		results = append(results, d.putGroup(ctx, entries[:n], opts)...)
		entries = entries[n:]
	}
	return results
}

// putGroup stores the chunks of all entries together, and then commits their records together.
func (d evictableDestination) putGroup(ctx context.Context, entries []kvd.Entry, opts WriteOptions) []kvd.WriteResult {
	lockLosses := new(d.ns.layers.Locks.State().Losses)
	results := make([]kvd.WriteResult, len(entries))
	values := make([]*evictableValue, len(entries)) // nil for a small one
	var puts []*chunk.Put
	for i, e := range entries {
		if err := cmp.Or(opts.check(), d.ns.CheckPut(e.Key)); err != nil {
			results[i].Err = fmt.Errorf("put: %w", err)
		} else if d.isLarge(int64(len(e.Value))) {
			values[i] = d.newValue(e.Key)
			_, results[i].Err = values[i].extend(e.Value)
			puts = append(puts, values[i].puts...)
		}
	}
	putter := d.ns.layers.Owners.NewPutter(ctx)
	defer putter.Close()
	// The values are hashed while their chunks travel.
	digests := make([][16]byte, len(entries))
	var hashing sync.WaitGroup
	hashing.Go(func() {
		for i, v := range values {
			if v != nil {
				digests[i] = layout.Digest(entries[i].Value)
			}
		}
	})
	putter.Put(ctx, puts)
	putter.AbortUnused(puts)
	hashing.Wait()

	var records []kvd.Entry
	var manifests []*layout.Manifest
	var positions []int
	for i, e := range entries {
		var m *layout.Manifest
		if results[i].Err == nil && values[i] != nil {
			m, results[i].Err = values[i].manifest(digests[i])
		}
		if m != nil {
			e.Value = m.Encode()
		}
		if results[i].Err == nil {
			records = append(records, e)
			manifests = append(manifests, m)
			positions = append(positions, i)
		}
	}
	template := put{WriteOptions: opts, bulk: true, lockLosses: lockLosses}
	for j, result := range d.commitMany(ctx, template, records, manifests) {
		results[positions[j]] = result
	}
	if slices.ContainsFunc(manifests, func(m *layout.Manifest) bool { return m != nil }) {
		d.putRefused(ctx, entries, opts, results)
	}
	return results
}

// putRefused puts the entries of a group again for which no node had room, and updates their results. The rest of
// the group may have taken that room, and can be evicted now that it is committed.
func (d evictableDestination) putRefused(
	ctx context.Context, entries []kvd.Entry, opts WriteOptions, results []kvd.WriteResult,
) {
	var refused []kvd.Entry
	var positions []int
	for i, e := range entries {
		// An entry must not overwrite a later one.
		hasSameKey := func(later kvd.Entry) bool { return bytes.Equal(later.Key, e.Key) }
		if errors.Is(results[i].Err, owner.ErrNoRoom) && !slices.ContainsFunc(entries[i+1:], hasSameKey) {
			refused = append(refused, e)
			positions = append(positions, i)
		}
	}
	if len(refused) == 0 {
		return
	}
	for j, result := range d.putGroup(ctx, refused, opts) {
		results[positions[j]] = result
	}
}

// commitMany is like Namespace.commit for each entry and its manifest, which is nil for a small value. The
// entry of a large value holds the encoded manifest.
func (d evictableDestination) commitMany(
	ctx context.Context, template put, entries []kvd.Entry, manifests []*layout.Manifest,
) []kvd.WriteResult {
	ns := d.ns
	list := &write.List{Entries: entries, Template: ns.putTemplate(ctx, &template.WriteOptions, template.lockLosses)}
	if list.Template != nil {
		list.Template.IsManifest = func(i int) bool { return manifests[i] != nil }
	}
	list.Write = func(i int) (uint64, error) {
		p := template
		p.key = entries[i].Key
		return ns.commit(ctx, &p, entries[i].Value, manifests[i])
	}
	return d.writeMany(ctx, list)
}

// An evictableValue collects the chunks of a large value.
type evictableValue struct {
	chunk.Value
	chunkSize    int
	size         int64
	expectedSize int64 // of a value that is streamed, or zero
	chunks       int64
	puts         []*chunk.Put
}

// extend appends data, which must be whole chunks unless it ends the value, and returns its puts.
func (v *evictableValue) extend(data []byte) ([]*chunk.Put, error) {
	v.size += int64(len(data))
	finalSize := max(v.size, v.expectedSize)
	if limit := int64(v.chunkSize) * layout.MaxEvictableChunks; finalSize > limit {
		return nil, fmt.Errorf("put: %w: a namespace that evicts takes at most %d bytes; split the value",
			kvd.ErrValueTooLarge, limit)
	}
	first := len(v.puts)
	for part := range slices.Chunk(data, v.chunkSize) {
		if len(v.puts) == first || v.chunks%layout.OwnerChunks == 0 {
			v.puts = append(v.puts, &chunk.Put{Value: &v.Value, Index: v.chunks, MinValueSize: finalSize})
		}
		put := v.puts[len(v.puts)-1]
		put.Chunks = append(put.Chunks, part)
		v.chunks++
	}
	return v.puts[first:], nil
}

// manifest returns the manifest to commit once all puts have their outcomes, or their first error.
func (v *evictableValue) manifest(digest [16]byte) (*layout.Manifest, error) {
	m := &layout.Manifest{Size: v.size, ChunkSize: v.chunkSize, ID: v.WriteID, Digest: digest}
	for _, put := range v.puts {
		if put.Err != nil {
			return nil, put.Err
		}
		m.Receipts = append(m.Receipts, put.Receipts...)
	}
	return m, nil
}

// An evictableDraft fills one run of chunks while it sends the previous ones.
type evictableDraft struct {
	dest   evictableDestination
	ctx    context.Context
	fail   context.CancelCauseFunc
	put    *put
	putter *chunk.Putter
	sends  errgroup.Group

	value      *evictableValue
	digest     *xxh3.Hasher
	run        *[]byte // the bytes that have not been sent yet; from protoalias.Buffers, or nil
	written    int64
	committing bool
}

func (d evictableDestination) create(ctx context.Context, p *put) (draft, error) {
	p.bulk = true
	p.lockLosses = new(d.ns.layers.Locks.State().Losses)
	dr := &evictableDraft{dest: d, put: p, value: d.newValue(p.key), digest: xxh3.New()}
	dr.value.expectedSize = p.ExpectedSize
	dr.putter = d.ns.layers.Owners.NewPutter(ctx)
	dr.ctx, dr.fail = context.WithCancelCause(ctx)
	dr.sends.SetLimit(maxDraftRuns)
	return dr, nil
}

func (d *evictableDraft) Write(p []byte) (n int, err error) {
	runBytes := layout.RunChunks * d.value.chunkSize
	for n < len(p) && err == nil {
		if d.run == nil {
			d.run = protoalias.Buffers.Get(runBytes)
			*d.run = (*d.run)[:0]
		}
		part := p[n:min(len(p), n+runBytes-len(*d.run))]
		*d.run = append(*d.run, part...)
		_, _ = d.digest.Write(part) // never fails
		d.written += int64(len(part))
		n += len(part)
		if len(*d.run) == runBytes {
			err = d.sendRun()
		}
	}
	return n, err
}

// sendRun starts to send the buffered bytes. It returns the error of an earlier run, if there is one.
func (d *evictableDraft) sendRun() error {
	run := d.run
	if run == nil {
		return nil
	}
	d.run = nil
	puts, err := d.value.extend(*run)
	if err != nil {
		return err
	}
	d.sends.Go(func() error {
		defer protoalias.Buffers.Put(run)
		d.putter.Put(d.ctx, puts)
		for _, put := range puts {
			put.Chunks = nil
			if put.Err != nil {
				d.fail(put.Err)
				return context.Cause(d.ctx)
			}
		}
		return nil
	})
	return context.Cause(d.ctx)
}

func (d *evictableDraft) size() int64 { return d.written }

// share never shares chunks, because each belongs to one key.
func (*evictableDraft) share(*Reader, int64, int64) (bool, error) { return false, nil }

func (*evictableDraft) rewind() (*Reader, error) { return nil, fmt.Errorf("rewind: %w", errEvicts) }

func (d *evictableDraft) commit() (info Info, err error) {
	digest := d.digest.Sum128().Bytes()
	var inline []byte
	var m *layout.Manifest
	if d.dest.isLarge(d.written) {
		if m, err = d.finish(digest); err != nil {
			return Info{}, err
		}
	} else if d.run != nil {
		inline = bytes.Clone(*d.run)
		protoalias.Buffers.Put(d.run)
		d.run = nil
	}
	d.committing = true
	defer d.fail(nil)
	defer d.putter.Close()
	info = Info{Size: d.written, Digest: digest, ETag: layout.ETag(digest)}
	info.Version, err = d.dest.ns.commit(d.ctx, d.put, inline, m)
	return info, err
}

// finish waits until all chunks are stored, and returns their manifest.
func (d *evictableDraft) finish(digest [16]byte) (*layout.Manifest, error) {
	if err := d.sendRun(); err != nil {
		return nil, err
	}
	if err := d.sends.Wait(); err != nil {
		return nil, err
	}
	d.putter.AbortUnused(d.value.puts)
	return d.value.manifest(digest)
}

func (d *evictableDraft) abort() {
	if d.committing {
		// A commit that has returned an error may still take effect, so its chunks must not be
		// released.
		return
	}
	d.fail(nil)
	_ = d.sends.Wait()
	d.putter.Abort()
}

// lastRead holds the value that a Namespace has last read for each key, for chaos.EvictedResurfaces.
var lastRead sync.Map

// resurface implements chaos.EvictedResurfaces, given the correct result of a get.
func (ns *Namespace) resurface(key []byte, record read.Record, err error) (read.Record, error) {
	id := [...]any{ns, string(key)}
	if err == nil && record.Manifest != nil && record.Manifest.Evictable() {
		kept := record
		kept.Data = bytes.Clone(record.Data)
		lastRead.Store(id, kept)
	}
	if old, ok := lastRead.Load(id); ok && errors.Is(err, kvd.ErrNotFound) {
		return old.(read.Record), nil
	}
	return record, err
}
