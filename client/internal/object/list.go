package object

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/listing"
	"github.com/kvd-io/kvd/client/internal/owner"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// listPageSize is the number of items that one request asks a node for.
	listPageSize = 1000
)

// A Query selects the keys of a listing.
type Query struct {
	Prefix, StartAfter, Delimiter []byte
	// Limit is the number of items that the caller wants, or zero for all. It only sizes the
	// requests; the caller must stop the iteration.
	Limit int
	// Consistency is read.Linearizable if it is zero.
	Consistency read.Consistency
	// Skipped, if not nil, collects the names of an origin that the listing passes over.
	Skipped *Skipped

	markers bool // include an origin's directory markers
}

// Skipped describes the names of an origin that a listing omits.
type Skipped struct {
	Count   int64
	Example string // names one of them, and says why it is omitted
}

// add adds other names. It does nothing if s is nil.
func (s *Skipped) add(other Skipped) {
	if s != nil {
		s.Count += other.Count
		s.Example = cmp.Or(s.Example, other.Example)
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
	IsPrefix        bool
	Version         uint64
	Size            int64
	Expiry, ModTime int64 // Unix milliseconds, or zero
	ETag            string
	Handle          []byte // set for an origin object; see Batch.Add
	WriteOrder      uint64 // zero unless written through a namespace that writes back
	Dirty           bool   // see Namespace.dirty

	originVersion []byte // set by a listing of the origin itself
	originTime    int64  // in a direct namespace, the origin's time, from which ModTime may differ
	implicit      bool   // the item is an implicit marker; see origin.ImplicitMarkerVersion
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

func (f *replicatedFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	req := q.request(f.cluster.Namespace().ID)
	for {
		page, err := readShards(ctx, f.cluster, req)
		if err != nil {
			return err
		}
		items := make([]Item, 0, len(page.GetItems()))
		for _, it := range page.GetItems() {
			// A common prefix can stand for keys on both sides of the start.
			if bytes.Compare(it.GetKey(), req.GetStartAfter()) > 0 {
				items = append(items, listedItem(it))
			}
		}
		if !yield(items) || !page.GetMore() {
			return nil
		}
		req.StartAfter = page.GetLastKey()
	}
}

func readShards(ctx context.Context, cluster *session.Cluster, req *kvdv1.ListRequest) (*kvdv1.ListResponse, error) {
	ctx, cancel := cluster.WithDeadline(ctx)
	defer cancel()
	return listing.ReadPage(ctx, cluster, req)
}

func (f *originFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	head, err := f.head(ctx, q.consistency())
	if err != nil {
		return err
	}
	return f.listAt(ctx, head, q, yield)
}

// listAt lists the fixed revision, or else the origin.
func (f *originFinder) listAt(ctx context.Context, head *revision.Head, q Query, yield func([]Item) bool) error {
	if f.fixed == nil {
		return f.listUnlisted(ctx, q, head.Invalidations, yield)
	}
	if !f.reads(string(q.Prefix)) {
		return notListed("list all of", q.Prefix, f.fixed)
	}
	return f.listRevision(ctx, f.fixed, q, yield)
}

func (f *originFinder) listRevision(
	ctx context.Context, snapshot *revision.Snapshot, q Query, yield func([]Item) bool,
) error {
	prefix := string(q.Prefix)
	last := string(q.StartAfter) // a repeated attempt continues after it
	var page []Item
	stopped := false
	err := snapshot.Read(ctx, func(view index.View) error {
		if q.markers {
			view = view.WithMarkers()
		}
		for e, err := range view.WithSkipped().After(last).Directory(ctx, prefix, string(q.Delimiter)) {
			if err != nil {
				return err
			}
			common, isPrefix := index.CommonPrefix(e.Name(), prefix, string(q.Delimiter))
			switch {
			case !isPrefix && e.IsSkipped():
				q.Skipped.add(Skipped{1, e.Version})
				last = e.Key
			case !isPrefix:
				page = append(page, f.item(e))
				last = e.Key
			case common > last:
				page = append(page, Item{Key: []byte(common), IsPrefix: true})
				last = common
			}
			if len(page) == q.pageSize() {
				stopped = !yield(page)
				page = nil
			}
			if stopped {
				break
			}
		}
		return nil
	})
	if err == nil && !stopped {
		yield(page)
	}
	return err
}

func (f *originFinder) item(e index.Entry) Item {
	key := []byte(e.Key)
	r := f.record(key, e)
	return Item{
		Key:      key,
		Version:  r.Version,
		Size:     e.Size,
		ModTime:  e.ModTime,
		ETag:     r.Manifest.ETag(),
		Handle:   r.Manifest.Encode(),
		implicit: e.Version == origin.ImplicitMarkerVersion,
	}
}

// browse streams the origin's own listing.
func (f *originFinder) browse(ctx context.Context, q Query, yield func([]Item) bool) error {
	for {
		listed := 0
		omitted := 0
		more := true
		err := f.browseWithMarkers(ctx, q, func(page []Item) bool {
			if len(page) > 0 {
				q.StartAfter = bytes.Clone(page[len(page)-1].Key)
			}
			listed += len(page)
			wanted := q.filter(page)
			omitted += len(page) - len(wanted)
			more = yield(wanted)
			return more
		})
		// Markers count toward the node's limit.
		if err != nil || !more || listed != q.Limit || omitted == 0 {
			return err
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

// browseWithMarkers asks a node for the origin's listing. If the node fails, another continues after the
// last key.
func (f *originFinder) browseWithMarkers(ctx context.Context, q Query, yield func([]Item) bool) error {
	req := &kvdv1.ListRequest{
		NamespaceId: f.cluster.Namespace().ID,
		Prefix:      q.Prefix,
		StartAfter:  q.StartAfter,
		Delimiter:   q.Delimiter,
	}
	left := q.Limit
	asked := f.startRequest()
	return owner.Call(ctx, f.cluster, "list", q.Prefix, func(call *conn.CacheCall) error {
		req.Limit = uint32(min(left, 1<<30))
		return call.Browse(req, func(resp *kvdv1.BrowseResponse) bool {
			q.Skipped.add(Skipped{resp.GetSkipped(), resp.GetSkippedExample()})
			var page []Item
			for _, it := range resp.GetItems() {
				req.StartAfter = bytes.Clone(it.GetKey())
				if it.GetIsPrefix() {
					page = append(page, Item{Key: it.GetKey(), IsPrefix: true})
					continue
				}
				listed := f.item(index.Entry{
					Key:     string(it.GetKey()),
					Size:    int64(it.GetSize()),
					ModTime: it.GetModifiedUnixMs(),
					Version: string(it.GetOriginVersion()),
				})
				listed.Handle = nil // no revision has this version, so reads use the current one
				listed.originVersion = it.GetOriginVersion()
				f.follower.confirm(listed.Key, listed.Version, asked)
				page = append(page, listed)
			}
			left = max(left-len(page), 0)
			return yield(page)
		})
	})
}
