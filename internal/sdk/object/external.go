package object

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Directories of other namespaces
//
// A client above a boundary reads the files of the boundary's namespace from the origin, after waiting for their
// uploads (see package ownership in the server). Two cases need more than that wait:
//
//   - If the uploads fail, one tenant would stop every listing above it. The listing therefore reads that
//     namespace's dirty records, and merges them with the origin's items.
//   - Each lookup of a growing log makes the cluster upload it again, which removes the version that the client has
//     open. Open therefore loads the file into the nodes' cache, where that version stays readable.

const (
	// maxLoadedSize is the size of the largest file of another namespace that Open loads.
	maxLoadedSize = 64 << 20
	// maxLoads limits how often Open starts over because other clients have made the cluster upload the file again.
	maxLoads = 4
)

// load reads an object into the nodes' cache if another namespace writes its directory.
func (ns *Namespace) load(ctx context.Context, o Object) error {
	head := ns.revisions.Known()
	if head == nil || !head.External.Contains(string(o.Key)) || o.Size() == 0 || o.Size() > maxLoadedSize {
		return nil
	}
	r := ns.newReader(ctx, o, Info{Size: o.Size()})
	defer r.Close()
	_, err := r.stream.WriteRange(io.Discard, 0, o.Size())
	return err
}

// An externalMerger passes a listing on, together with the changes that other namespaces fail to upload.
type externalMerger struct {
	finder *liveFinder
	query  Query // StartAfter is the last key that was passed on
	yield  func([]Item) bool

	pending []overlayItem // sorted
	stopped bool
}

// await is like liveFinder.awaitExternal, but reads the changes of failing queues instead of waiting for them. It
// must precede the listing of the origin, so that a change which is uploaded meanwhile is in one of the two.
func (m *externalMerger) await(ctx context.Context, rules *freshness) error {
	prefix := string(m.query.Prefix)
	if !rules.head.External.Overlaps(prefix) {
		return nil
	}
	failing, err := m.finder.revisions.AwaitWorking(ctx, prefix)
	if err != nil {
		return err
	}
	m.pending = nil
	if len(failing) > 0 {
		if err := m.readChanges(ctx, failing); err != nil {
			return fmt.Errorf("list the writes that the bucket lacks: %w", err)
		}
	}
	rules.uploaded = m.finder.origin.horizon.now().sent
	return nil
}

// readChanges sets m.pending to the changes of the namespaces with the given IDs.
func (m *externalMerger) readChanges(ctx context.Context, ids []uint32) error {
	cluster := m.finder.cluster
	_, shard := cluster.Namespace().HashKey(layout.WatermarkKey(ids[0]))
	var all *kvdv1.ListNamespacesResponse
	err := cluster.CallLeader(ctx, "list namespaces", shard, func(ctx context.Context, r *conn.Remote) (err error) {
		all, err = r.Cluster.ListNamespaces(ctx, &kvdv1.ListNamespacesRequest{})
		return err
	})
	if err != nil {
		return err
	}
	for _, other := range all.GetNamespaces() {
		if !slices.Contains(ids, other.GetId()) {
			continue
		}
		if err := m.readChangesOf(ctx, other); err != nil {
			return err
		}
	}
	slices.SortFunc(m.pending, func(a, b overlayItem) int { return bytes.Compare(a.Key, b.Key) })
	m.pending = slices.CompactFunc(m.pending, func(a, b overlayItem) bool { return bytes.Equal(a.Key, b.Key) })
	return nil
}

func (m *externalMerger) readChangesOf(ctx context.Context, other *kvdv1.NamespaceInfo) error {
	origin := m.finder.cluster.Namespace().Origin
	prefix, _ := objecturl.Intersect(origin+string(m.query.Prefix), other.GetOrigin())
	q := Query{Prefix: []byte(prefix), Delimiter: m.query.Delimiter}
	for {
		page, err := m.finder.readOverlayOf(ctx, other.GetId(), q, listPageSize)
		if err != nil {
			return err
		}
		for _, item := range page.items {
			if key, ok := strings.CutPrefix(other.GetOrigin()+string(item.Key), origin); ok {
				item.Key = []byte(key)
				m.add(item)
			}
		}
		if page.last == nil {
			return nil
		}
		q.StartAfter = page.last
	}
}

// add adds a record, or a common prefix of records, to m.pending unless the origin's listing has the last word.
func (m *externalMerger) add(item overlayItem) {
	// The other namespace's URL may itself contain a delimiter.
	prefix, delimiter := m.query.Prefix, m.query.Delimiter
	if i := bytes.Index(item.Key[len(prefix):], delimiter); len(delimiter) > 0 && i >= 0 {
		item.Item = Item{Key: item.Key[:len(prefix)+i+len(delimiter)], IsPrefix: true}
	}
	item.WriteOrder = 0 // it is a position in another log
	isChange := item.Dirty || (item.IsPrefix && !item.deleted)
	if isChange && bytes.Compare(item.Key, m.query.StartAfter) > 0 {
		m.pending = append(m.pending, item)
	}
}

// pass yields a page of the listing, merged with the changes up to its last key.
func (m *externalMerger) pass(page []Item) bool {
	if len(page) > 0 {
		m.query.StartAfter = bytes.Clone(page[len(page)-1].Key)
	}
	if len(m.pending) > 0 {
		page = m.merge(page)
	}
	m.stopped = !m.yield(page)
	return !m.stopped
}

func (m *externalMerger) merge(page []Item) (merged []Item) {
	for _, listed := range page {
		isReplaced := false
		for len(m.pending) > 0 && bytes.Compare(m.pending[0].Key, listed.Key) <= 0 {
			isReplaced = bytes.Equal(m.pending[0].Key, listed.Key)
			merged = m.take(merged)
		}
		if !isReplaced {
			merged = append(merged, listed)
		}
	}
	return merged
}

// take moves the first pending change to a page, unless it is not to be listed.
func (m *externalMerger) take(page []Item) []Item {
	change := m.pending[0]
	m.pending = m.pending[1:]
	if change.deleted || (change.isMarker() && !m.query.markers) {
		return page
	}
	return append(page, change.Item)
}

// finish yields the changes that follow the last page.
func (m *externalMerger) finish() {
	var rest []Item
	for len(m.pending) > 0 {
		rest = m.take(rest)
	}
	if len(rest) > 0 && !m.stopped {
		m.yield(rest)
	}
}
