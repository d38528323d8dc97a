package object

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/internal/dirset"
	"github.com/kvd-io/kvd/storage/layout"
)

// writableFinder finds the current objects of a cache namespace. A key is its written record if it has one,
// and otherwise what the origin's finder says.
//
// Only keys in the head's written directories can have records, so a lookup of any other needs neither an
// additional request nor a quorum. A directory that is known to be written stays so.
//
// A record is removed only after the head has come to say the same or something newer. A key without a
// record is therefore looked up in a head that is read afterwards.
type writableFinder struct {
	cluster *session.Cluster
	records *read.Reader
	origin  *originFinder
}

// consultOrigin interprets the result of reading a key's record, and reports whether the origin decides.
func (f *writableFinder) consultOrigin(key []byte, r *read.Result) bool {
	if err := f.cluster.Namespace().CheckKey(key); err != nil {
		r.Err = err
		return false
	}
	if r.Err == nil && r.Manifest != nil && r.Manifest.IsTombstone() {
		*r = read.Result{Err: conn.ErrNotFound}
		return false
	}
	return errors.Is(r.Err, conn.ErrNotFound)
}

// forRecords returns the level at which to read written directories, of which no node has a mirror.
func forRecords(c read.Consistency) read.Consistency {
	if c == read.Newest {
		return read.Linearizable
	}
	return c
}

// unwrittenHead returns the current head if isWritten is false for its written directories, and otherwise nil.
func (f *writableFinder) unwrittenHead(
	ctx context.Context, consistency read.Consistency, isWritten func(dirset.Set) bool,
) (*revision.Head, error) {
	if known := f.origin.revisions.Known(); known != nil && isWritten(known.Written) {
		return nil, nil
	}
	head, err := f.origin.head(ctx, consistency)
	if err != nil || isWritten(head.Written) {
		return nil, err
	}
	return head, nil
}

// findUnwritten looks up keys and returns true, unless any of them lies in a written directory.
func (f *writableFinder) findUnwritten(
	ctx context.Context, keys [][]byte, results []read.Result, opts read.Options, willRead bool,
) bool {
	head, err := f.unwrittenHead(ctx, opts.Consistency, func(written dirset.Set) bool {
		return len(written) > 0 && slices.ContainsFunc(keys, func(key []byte) bool { return written.Contains(string(key)) })
	})
	switch {
	case err != nil:
		failAll(results, err)
	case head == nil:
		return false
	default:
		f.origin.findAt(ctx, head, keys, results, willRead)
	}
	return true
}

func (f *writableFinder) describe(ctx context.Context, key []byte, opts read.Options) (read.Record, error) {
	return f.findOne(ctx, key, nil, opts, !opts.OmitValue)
}

func (f *writableFinder) lookup(ctx context.Context, key, dst []byte, opts read.Options) (read.Record, error) {
	return f.findOne(ctx, key, dst, opts, true)
}

func (f *writableFinder) findOne(
	ctx context.Context, key, dst []byte, opts read.Options, willRead bool,
) (read.Record, error) {
	keys := [][]byte{key}
	var results [1]read.Result
	r := &results[0]
	if f.findUnwritten(ctx, keys, results[:], opts, willRead) {
		return r.Record, r.Err
	}
	opts.Consistency = forRecords(opts.Consistency)
	r.Record, r.Err = f.records.Get(ctx, f.cluster.Namespace().StoredKey(key), dst, opts)
	if f.consultOrigin(key, r) {
		f.origin.find(ctx, keys, results[:], opts, willRead)
	}
	return r.Record, r.Err
}

func (f *writableFinder) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, pack *read.Packer, opts read.Options,
) {
	if f.findUnwritten(ctx, keys, results, opts, true) {
		for i := range results {
			pack.Store(&results[i])
		}
		return
	}
	opts.Consistency = forRecords(opts.Consistency)
	written := make([][]byte, len(keys))
	for i, key := range keys {
		if len(key) > 0 { // otherwise the read must fail instead of finding the watermark
			written[i] = f.cluster.Namespace().StoredKey(key)
		}
	}
	f.records.GetMany(ctx, written, results, pack, opts)
	var rest [][]byte
	var positions []int
	for i, key := range keys {
		if f.consultOrigin(key, &results[i]) {
			rest = append(rest, key)
			positions = append(positions, i)
		}
	}
	if len(rest) == 0 {
		return
	}
	found := make([]read.Result, len(rest))
	f.origin.lookupMany(ctx, rest, found, pack, opts)
	for j, i := range positions {
		results[i] = found[j]
	}
}

func (f *writableFinder) invalidate(ctx context.Context, o *Object) {
	if o.Manifest.Cached() {
		f.origin.invalidate(ctx, o)
	}
}

func (f *writableFinder) lost(o *Object) error {
	if source := o.Manifest.OriginKey; source != "" {
		return fmt.Errorf("get %q: %w: it is a copy of %q, which was changed outside kvd before the bucket had copied it; "+
			"kvctl flush URL shows what to do", o.Key, conn.ErrChanged, source)
	}
	if o.Manifest.Cached() {
		return f.origin.lost(o)
	}
	return missingChunk(o)
}

// watermarks returns the versions up to which write-back keys are clean.
func (f *writableFinder) watermarks(ctx context.Context, consistency read.Consistency) (layout.Watermarks, error) {
	record, err := f.records.Get(ctx, layout.WatermarkKey(f.cluster.Namespace().ID), nil,
		read.Options{Consistency: forRecords(consistency)})
	if err != nil && !errors.Is(err, conn.ErrNotFound) {
		return nil, fmt.Errorf("check whether the bucket has the value: %w", err)
	}
	return record.Data, nil
}

// IsWritten reports whether a prefix is known to overlap a written or external directory.
func (ns *Namespace) IsWritten(prefix string) bool {
	if !ns.hasQueue() {
		return false
	}
	head := ns.origin.revisions.Known()
	return head != nil && (head.Written.Overlaps(prefix) || head.External.Overlaps(prefix))
}

// CheckWritten is like IsWritten, but reads the head first.
func (ns *Namespace) CheckWritten(ctx context.Context, prefix string) (bool, error) {
	if !ns.hasQueue() {
		return false, nil
	}
	_, err := ns.origin.head(ctx, read.Newest)
	return ns.IsWritten(prefix), err
}

// dirty reports whether an object was written to the namespace and has not reached its origin yet.
func (ns *Namespace) dirty(ctx context.Context, o *Object, consistency read.Consistency) (bool, error) {
	f, ok := ns.finder.(*writableFinder)
	if !ok || (o.InOrigin() && o.Manifest.OriginKey == "") {
		return false, nil
	}
	watermarks, err := f.watermarks(ctx, consistency)
	return o.Version > watermarks.Under(o.Key), err
}

// An overlay is one page of write-back keys.
type overlay struct {
	items []overlayItem
	// last is the end of the range that the page covers, or nil if it covers all remaining keys.
	last []byte
}

type overlayItem struct {
	Item
	// deleted is set for a tombstone, and for a common prefix under which there are only tombstones.
	deleted bool
}

func (f *writableFinder) readOverlay(ctx context.Context, q Query) (overlay, error) {
	req := q.request(f.cluster.Namespace().ID)
	req.Prefix = f.cluster.Namespace().StoredKey(q.Prefix)
	req.StartAfter = f.cluster.Namespace().StoredKey(q.StartAfter)
	req.Limit = listPageSize // each page restarts the origin's listing, so avoid pages of only tombstones
	_, shard := f.cluster.Namespace().HashKey(req.Prefix)
	req.Shards = []uint32{shard.ID}
	page, err := readShards(ctx, f.cluster, req)
	if err != nil {
		return overlay{}, err
	}
	var o overlay
	if len(page.GetItems()) == 0 {
		return o, nil
	}
	watermarks, err := f.watermarks(ctx, q.consistency())
	for _, it := range page.GetItems() {
		item := overlayItem{Item: listedItem(it), deleted: it.GetDeleted()}
		item.Key = layout.WriteBackName(item.Key)
		item.WriteOrder = item.Version // write-back keys share a shard, and so a log
		item.Dirty = item.Version > watermarks.Under(item.Key)
		o.items = append(o.items, item)
	}
	if page.GetMore() {
		o.last = o.items[len(o.items)-1].Key
	}
	return o, err
}

// list lays each page of write-back keys over a new listing of the origin, which begins after the page
// was read. It creates no revision, because a job that polls for checkpoints would create many.
func (f *writableFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	// Markers are for those who browse directories, or move or remove them. They are not part of a dataset.
	q.markers = len(q.Delimiter) > 0 || f.cluster.Namespace().WritesBack
	isWritten := func(written dirset.Set) bool { return written.Overlaps(string(q.Prefix)) }
	head, err := f.unwrittenHead(ctx, q.consistency(), isWritten)
	if err != nil {
		return err
	}
	if head != nil {
		return f.origin.listAt(ctx, head, q, yield)
	}
	q.Consistency = forRecords(q.Consistency)
	for {
		written, err := f.readOverlay(ctx, q)
		if err != nil {
			return err
		}
		more, err := f.merge(ctx, q, written, yield)
		if err != nil || !more || written.last == nil {
			return err
		}
		q.StartAfter = written.last
	}
}

// merge yields the items in the range of an overlay. It reports whether the caller wants more.
func (f *writableFinder) merge(
	ctx context.Context, q Query, written overlay, yield func([]Item) bool,
) (more bool, err error) {
	head, err := f.origin.head(ctx, q.consistency())
	if err != nil {
		return false, err
	}
	var merged []Item
	pending := written.items
	takeWritten := func() {
		if !pending[0].deleted && (q.markers || !pending[0].isMarker()) {
			merged = append(merged, pending[0].Item)
		}
		pending = pending[1:]
	}
	more = true
	below := q
	if q.Limit > 0 && len(pending) > 0 {
		below.Limit = 0 // write-back keys may hide any number of items
	}
	listErr := f.origin.listAt(ctx, head, below, func(page []Item) bool {
		for _, it := range page {
			if written.last != nil && bytes.Compare(it.Key, written.last) > 0 {
				return false
			}
			for len(pending) > 0 && bytes.Compare(pending[0].Key, it.Key) < 0 {
				takeWritten()
			}
			if len(pending) == 0 || !bytes.Equal(pending[0].Key, it.Key) {
				if !hidesMarker(pending, it) {
					merged = append(merged, it)
				}
				continue
			}
			if pending[0].deleted && it.IsPrefix {
				pending[0].deleted, err = f.isEmpty(ctx, q, it.Key)
				if err != nil {
					return false
				}
			}
			takeWritten()
		}
		more = yield(merged)
		merged = nil
		return more
	})
	if err := errors.Join(err, listErr); err != nil || !more {
		return false, err
	}
	for len(pending) > 0 {
		takeWritten()
	}
	return yield(merged), nil
}

// hidesMarker reports whether an item of the origin is an implicit marker with a write-back key under it.
// following holds the write-back keys that sort after the item.
//
// A file system cannot create or remove a directory and its only file in one step, so an upload leaves the
// directory empty for a moment. Listing its marker would bring back a directory that a job has deleted.
func hidesMarker(following []overlayItem, it Item) bool {
	return it.implicit && len(following) > 0 && bytes.HasPrefix(following[0].Key, it.Key)
}

// isEmpty reports whether no key has the prefix.
func (f *writableFinder) isEmpty(ctx context.Context, q Query, prefix []byte) (bool, error) {
	empty := true
	first := Query{Prefix: prefix, Delimiter: q.Delimiter, Limit: 1, Consistency: q.Consistency}
	err := f.list(ctx, first, func(page []Item) bool {
		empty = len(page) == 0
		return empty
	})
	return empty, err
}

func listedItem(it *kvdv1.ListResponse_Item) Item {
	return Item{
		Key:      it.GetKey(),
		IsPrefix: it.GetIsPrefix(),
		Version:  it.GetVersion(),
		Size:     int64(it.GetSize()),
		Expiry:   it.GetExpiresUnixMs(),
		ModTime:  it.GetModifiedUnixMs(),
		ETag:     it.GetEtag(),
	}
}
