package object

import (
	"bytes"
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/owner"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// A liveOrigin gets the origin's metadata through the nodes, and caches it for all views of a
// client. It is safe for concurrent use.
type liveOrigin struct {
	cluster  *session.Cluster
	chunks   *chunk.Reader
	horizon  *horizon
	metadata metadataCache

	confirmed *gencache.Cache[string, confirmation]
	opened    *gencache.Cache[string, uint64] // the version of each key that was last opened; see open.go

	own      ownChanges
	unsorted atomic.Bool // see Namespace.IsUnsorted
}

func newLiveOrigin(l Layers) *liveOrigin {
	return &liveOrigin{
		cluster:   l.Cluster,
		chunks:    l.Chunks,
		horizon:   newHorizon(l.Cluster, l.Invalidations),
		metadata:  newMetadataCache(),
		confirmed: gencache.New[string, confirmation](maxRememberedKeys, nil),
		opened:    gencache.New[string, uint64](maxRememberedKeys, nil),
	}
}

// A lookup is one key of a call, and the place of its result.
type lookup struct {
	name   string
	result *read.Result
}

func namesOf(lookups []lookup) []string {
	names := make([]string, len(lookups))
	for i, l := range lookups {
		names[i] = l.name
	}
	return names
}

// find sets the results to what the origin has.
func (o *liveOrigin) find(ctx context.Context, f freshness, lookups []lookup, p purpose) {
	var misses []lookup
	for _, l := range lookups {
		m, ok := o.metadata.key(l.name)
		if ok && f.accepts(l.name, m.stamp, f.cutoffOf(l.name, m.Description, p)) {
			*l.result = o.resultOf(l.name, m.Description)
			continue
		}
		misses = append(misses, l)
	}
	if len(misses) == 0 {
		return
	}
	for i, r := range o.describe(ctx, f, namesOf(misses), p) {
		*misses[i].result = r
	}
}

// describe gets the metadata of some keys from the nodes that own them, and caches it.
func (o *liveOrigin) describe(ctx context.Context, f freshness, names []string, p purpose) []read.Result {
	asked := o.horizon.now()
	queries := make([]chunk.Lookup, len(names))
	for i, name := range names {
		queries[i] = chunk.Lookup{
			Key:           []byte(name),
			MaxAge:        f.nodeAge(name, f.cutoff(name, p)),
			MaxAbsenceAge: f.nodeAge(name, f.absenceCutoff(name)),
		}
	}
	o.chunks.Describe(ctx, queries, p == forRead && slices.ContainsFunc(names, o.mayBeSmall))
	results := make([]read.Result, len(names))
	for i, q := range queries {
		if q.Err != nil {
			results[i].Err = q.Err
			continue
		}
		name := names[i]
		cutoff := f.cutoffOf(name, q.Description, p)
		o.metadata.addKey(name, keyMetadata{asked.backdate(q.Age, cutoff), q.Description})
		results[i] = o.resultOf(name, q.Description)
	}
	return results
}

// mayBeSmall reports whether a key's first chunk may be all of it, and so is worth fetching with its
// description. A large file is often opened only to be replaced, touched or read in part.
func (o *liveOrigin) mayBeSmall(name string) bool {
	last, _ := o.metadata.key(name)
	return last.Size <= layout.ChunkSize
}

func (o *liveOrigin) resultOf(name string, d layout.Description) read.Result {
	if !d.Exists() {
		return read.Result{Err: kvd.ErrNotFound}
	}
	return read.Result{Record: originRecord(o.chunks.Scope(), []byte(name), d)}
}

// originRecord returns the record of an origin's object.
func originRecord(scope layout.CacheScope, key []byte, d layout.Description) read.Record {
	m := scope.Manifest(key, d.Version, d.Size)
	return read.Record{Manifest: &m, Version: m.ObjectVersion(), ModTime: d.ModTime}
}

// list is like browse, but remembers the first page of a directory.
func (o *liveOrigin) list(ctx context.Context, f freshness, q Query, yield func([]Item) bool) error {
	dir := directory{prefix: string(q.Prefix), recursive: len(q.Delimiter) == 0}
	isDirectory := dir.prefix == "" || strings.HasSuffix(dir.prefix, "/")
	otherDelimiter := len(q.Delimiter) > 0 && string(q.Delimiter) != "/"
	if !isDirectory || otherDelimiter {
		return o.browse(ctx, f, q, yield)
	}
	first := o.metadata.page(dir)
	if _, reachesStart := first.find(string(q.StartAfter) + "\x00"); len(q.StartAfter) > 0 && !reachesStart {
		return o.browse(ctx, f, q, yield)
	}
	if first == nil || !f.accepts(dir.prefix, first.stamp, f.cutoff(dir.prefix, forList)) {
		var err error
		first, err = o.renewFirstPage(ctx, f, dir)
		if err != nil {
			return err
		}
	}
	if len(q.StartAfter) == 0 {
		q.skip(first.skipped.Count, first.skipped.Example)
	}
	var page []Item
	for _, it := range first.items {
		if bytes.Compare(it.Key, q.StartAfter) <= 0 {
			continue
		}
		q.StartAfter = it.Key
		it.Key = bytes.Clone(it.Key)
		page = append(page, it)
	}
	if !yield(q.filter(page)) || first.complete {
		return nil
	}
	return o.browse(ctx, f, q, yield)
}

// renewFirstPage is like fetchFirstPage, but if the cached listing of the parent says that dir does
// not exist, it lists the parent again first. A program that looks for one missing name tends to
// look for more in the same parent, for example before each file that it creates. One new listing
// of the parent serves all of those lookups.
func (o *liveOrigin) renewFirstPage(ctx context.Context, f freshness, dir directory) (*firstPage, error) {
	parent := directory{prefix: parentOf(dir.prefix)}
	if dir.prefix == "" || f.ages.listing == 0 || !o.metadata.page(parent).lacks(dir.prefix) {
		return o.fetchFirstPage(ctx, f, dir)
	}
	listing, err := o.fetchFirstPage(ctx, f, parent)
	if err != nil {
		return nil, err
	}
	if listing.lacks(dir.prefix) {
		return &firstPage{stamp: listing.stamp, complete: true}, nil
	}
	return o.fetchFirstPage(ctx, f, dir)
}

// fetchFirstPage asks for the start of a listing, and remembers it.
func (o *liveOrigin) fetchFirstPage(ctx context.Context, f freshness, dir directory) (*firstPage, error) {
	first := &firstPage{}
	// A whole page costs the origin no more than one key.
	q := Query{Prefix: []byte(dir.prefix), Limit: listPageSize, Skipped: &first.skipped}
	if !dir.recursive {
		q.Delimiter = []byte("/")
	}
	var err error
	first.stamp, err = o.browseWithMarkers(ctx, f, q, func(page []Item) bool {
		first.items = append(first.items, page...)
		return len(first.items) < listPageSize
	})
	if err != nil {
		return nil, err
	}
	first.complete = len(first.items) < listPageSize
	o.metadata.addPage(dir, first)
	return first, nil
}

// browse streams the origin's listing.
func (o *liveOrigin) browse(ctx context.Context, f freshness, q Query, yield func([]Item) bool) error {
	for {
		listed := 0
		more := true
		_, err := o.browseWithMarkers(ctx, f, q, func(page []Item) bool {
			if len(page) > 0 {
				q.StartAfter = bytes.Clone(page[len(page)-1].Key)
			}
			listed += len(page)
			more = yield(q.filter(page))
			return more
		})
		// The limit only sizes the requests.
		if err != nil || !more || q.Limit == 0 || listed < q.Limit {
			return err
		}
	}
}

// browseWithMarkers asks the prefix's owner for the origin's listing, and returns the stamp of its
// oldest page. If the node fails, another continues after the last key. The listing also refreshes
// the cached metadata of each of its keys.
func (o *liveOrigin) browseWithMarkers(
	ctx context.Context, f freshness, q Query, yield func([]Item) bool,
) (stamp, error) {
	req := &kvdv1.BrowseRequest{
		NamespaceId: o.cluster.Namespace().ID,
		Prefix:      q.Prefix,
		StartAfter:  q.StartAfter,
		Delimiter:   q.Delimiter,
	}
	left := q.Limit
	cutoff := f.cutoff(string(q.Prefix), forList)
	asked := o.horizon.now()
	oldest := asked
	req.MaxAgeNs = int64(f.nodeAge(dirset.Dir(string(q.Prefix)), cutoff))
	err := owner.Call(ctx, o.cluster, "list", q.Prefix, func(call *conn.CacheCall) error {
		req.Limit = uint32(min(left, 1<<30))
		scanning := func() { origin.ReportScanProgress(ctx) }
		return call.Browse(req, scanning, func(resp *kvdv1.BrowseResponse) bool {
			o.unsorted.Store(resp.GetUnsorted())
			age := time.Duration(resp.GetAgeNs())
			listed := asked.backdate(age, cutoff)
			oldest.sent = min(oldest.sent, listed.sent)
			q.skip(resp.GetSkipped(), resp.GetSkippedExample())
			page := make([]Item, len(resp.GetItems()))
			for i, it := range resp.GetItems() {
				req.StartAfter = bytes.Clone(it.GetKey())
				page[i] = browsedItem(it, listed)
				if !it.GetIsPrefix() {
					o.metadata.addKey(string(it.GetKey()), page[i].metadata())
				}
			}
			left = max(left-len(page), 0)
			return yield(page)
		})
	})
	return oldest, err
}

func browsedItem(it *kvdv1.ListResponse_Item, listed stamp) Item {
	item := listedItem(it)
	if !item.IsPrefix {
		item.Version = layout.ObjectVersion(item.originVersion, item.Size)
		item.ETag = layout.OriginETag(item.originVersion, item.Size)
		item.listed = listed
	}
	return item
}

// metadata returns what an item of the origin's listing says about its key.
func (it Item) metadata() keyMetadata {
	return keyMetadata{it.listed, layout.Description{Size: it.Size, ModTime: it.ModTime, Version: it.originVersion}}
}
