package object

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// Only after the caller has finished the first page of a listing does the client request larger
// pages and read one page ahead, so a listing that stops early wastes little.
//
// Values of up to 1 KiB travel in the pages, because the node has already read them with their
// keys. The client gets any value that a page lacks. A namespace that evicts sends no values in
// pages, because its evictor must learn which values were really used.

const (
	// listPageSize is the number of items in a page of a listing.
	listPageSize = 1000
	// scanPageSize is the size of the pages after the first in a replicated namespace. Each page costs a read
	// barrier in every shard.
	scanPageSize = 8000
	// maxListedValueSize is the size of the largest value that a page includes. Larger ones are faster to
	// read from a node's memory.
	maxListedValueSize = 1 << 10
)

// A Query selects the keys of a listing.
type Query struct {
	Prefix, StartAfter, Delimiter []byte
	// Limit is the number of items that the caller wants, or zero for all. It only sizes the
	// requests; the caller must stop the iteration.
	Limit int
	// EndBefore, if not empty, is where the caller will stop the iteration. It too only sizes the requests.
	EndBefore []byte
	// Values asks for the values that are cheap to include in the pages; see Item.Value.
	Values bool
	// Consistency is read.Linearizable if it is zero.
	Consistency read.Consistency
	// Skipped, if not nil, collects the names of an origin that the listing passes over.
	Skipped *kvd.Skipped
	// Began, if set, takes the place of the call's start in deciding how old an origin's listing may be.
	Began time.Time
	// Scan, if not nil, keeps a direct namespace's scan of its origin for the listing's further pages.
	Scan *origin.KeptScan

	markers bool // include an origin's directory markers
}

// skip records names that the listing omits. The example names one of them, and says why.
func (q Query) skip(count int64, example string) {
	if s := q.Skipped; s != nil {
		s.Count += count
		s.Example = cmp.Or(s.Example, example)
	}
}

func (q Query) pageSize() int { return min(cmp.Or(q.Limit, listPageSize), listPageSize) }

func (q Query) consistency() read.Consistency { return cmp.Or(q.Consistency, read.Linearizable) }

// request returns the request for the first page of a namespace's records.
func (q Query) request(namespace uint32) *kvdv1.ListRequest {
	req := &kvdv1.ListRequest{
		NamespaceId: namespace,
		Prefix:      q.Prefix,
		StartAfter:  q.StartAfter,
		Delimiter:   q.Delimiter,
		Limit:       uint32(q.pageSize()),
		Consistency: kvdv1.Consistency_CONSISTENCY_LINEARIZABLE,
	}
	if q.Consistency == read.Stale {
		req.Consistency = kvdv1.Consistency_CONSISTENCY_STALE
	}
	return req
}

// An Item describes a listed key or common prefix.
type Item struct {
	Key             []byte
	Value           []byte // nil unless the page includes it; the caller owns it
	IsPrefix        bool
	Version         uint64
	Size            int64
	Expiry, ModTime int64 // Unix milliseconds, or zero
	ETag            string
	GatewayETag     string
	CommitTime      int64  // Unix milliseconds; zero unless the writer has chosen ModTime
	Handle          []byte // set in a revision; see Batch.Add
	WriteOrder      uint64 // zero unless written through a namespace that writes back
	Dirty           bool   // the key has a change that the origin lacks

	originVersion string // set unless the item is a record that the origin lacks
	originTime    int64  // if set, the time of the origin's object, from which ModTime may differ
	listed        stamp  // set by a listing of the origin itself
}

// isMarker reports whether the item is a directory marker.
func (it Item) isMarker() bool { return !it.IsPrefix && bytes.HasSuffix(it.Key, []byte("/")) }

// Pages is a listing: a sequence of pages of items in key order, which ends after the first error.
type Pages = iter.Seq2[[]Item, error]

// List lists the objects that q selects.
func (ns *Namespace) List(ctx context.Context, q Query) Pages {
	return func(yield func([]Item, error) bool) {
		if err := ns.finder.list(ctx, q, func(page []Item) bool { return yield(page, nil) }); err != nil {
			yield(nil, err)
		}
	}
}

// IsUnsorted reports whether earlier listings have shown that the namespace's origin does not list in order.
func (ns *Namespace) IsUnsorted() bool {
	switch f := ns.finder.(type) {
	case *liveFinder:
		return f.origin.unsorted.Load()
	case *directFinder:
		return f.origin.IsUnsorted()
	}
	return false
}

func (f *replicatedFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	req := q.request(f.cluster.Namespace().ID)
	req.EndBefore = q.EndBefore
	if q.Values {
		req.MaxValueSize = maxListedValueSize
	}
	var readAhead sync.WaitGroup
	defer readAhead.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	read := func() (*kvdv1.ListResponse, error) { return readShards(ctx, f.cluster, req) }
	next := read
	for isFirst := true; ; isFirst = false {
		page, err := next()
		if err != nil {
			return err
		}
		// A common prefix can stand for keys on both sides of the start.
		listed := page.GetItems()
		for len(listed) > 0 && bytes.Compare(listed[0].GetKey(), req.GetStartAfter()) <= 0 {
			listed = listed[1:]
		}
		req.StartAfter = bytes.Clone(page.GetLastKey())
		req.Limit = uint32(min(cmp.Or(q.Limit, scanPageSize), scanPageSize))
		// A caller that has finished one page and has no limit will probably want all the others.
		if page.GetMore() && !isFirst && q.Limit == 0 {
			pending := sync.OnceValues(read)
			readAhead.Go(func() { _, _ = pending() })
			next = pending
		}
		items := make([]Item, len(listed))
		for i, it := range listed {
			items[i] = listedItem(it)
		}
		if !yield(items) || !page.GetMore() {
			return nil
		}
	}
}

// filter removes from a page the markers that q does not ask for.
func (q Query) filter(page []Item) []Item {
	if q.markers {
		return page
	}
	return slices.DeleteFunc(page, Item.isMarker)
}

func listedItem(it *kvdv1.ListResponse_Item) Item {
	gatewayETag, committed := layout.SplitGatewayETag(it.GetGatewayEtag())
	return Item{
		Key:      it.GetKey(),
		Value:    it.GetValue(),
		IsPrefix: it.GetIsPrefix(),
		Version:  it.GetVersion(),
		Size:     int64(it.GetSize()),
		Expiry:   it.GetExpiresUnixMs(),
		ModTime:  it.GetModifiedUnixMs(),
		ETag:     cmp.Or(layout.InheritedETag(it.GetGatewayEtag()), it.GetEtag()),
		Dirty:    it.GetDirty(),

		GatewayETag:   gatewayETag,
		CommitTime:    committed,
		originVersion: string(it.GetOriginVersion()),
	}
}
