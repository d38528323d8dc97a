package object

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// An overlay is one page of a namespace's records, which take precedence over the origin's listing.
type overlay struct {
	items []overlayItem
	// last is the end of the range that the page covers, or nil if it covers all remaining keys.
	last []byte
}

func (o overlay) covers(key []byte) bool { return o.last == nil || bytes.Compare(key, o.last) <= 0 }

func (o overlay) endsBy(key []byte) bool { return o.last != nil && bytes.Compare(o.last, key) <= 0 }

type overlayItem struct {
	Item
	// deleted is set for a tombstone, and for a common prefix under which there are only tombstones.
	deleted bool
}

// readOverlay returns the first of the records that q selects, up to the given number. It ignores q.Limit.
func (f *liveFinder) readOverlay(ctx context.Context, q Query, limit uint32) (overlay, error) {
	return f.readOverlayOf(ctx, f.cluster.Namespace().ID, q, limit)
}

// readOverlayOf is like readOverlay for the namespace with the given ID.
func (f *liveFinder) readOverlayOf(ctx context.Context, namespace uint32, q Query, limit uint32) (overlay, error) {
	req := q.request(namespace)
	req.Prefix = layout.WriteBackKey(namespace, q.Prefix)
	req.StartAfter = layout.WriteBackKey(namespace, q.StartAfter)
	req.Limit = limit
	_, shard := f.cluster.Namespace().HashKey(req.Prefix)
	req.Shards = []uint32{shard.ID}
	page, err := readShards(ctx, f.cluster, req)
	if err != nil {
		return overlay{}, err
	}
	var o overlay
	for _, it := range page.GetItems() {
		item := overlayItem{Item: listedItem(it), deleted: it.GetDeleted()}
		item.Key = layout.WriteBackName(item.Key)
		if !it.GetForeign() {
			// All of the namespace's records are in one shard, so their versions are indexes of one
			// Raft log, and give the order of the writes.
			item.WriteOrder = item.Version
		}
		o.items = append(o.items, item)
	}
	if page.GetMore() && len(o.items) > 0 {
		o.last = bytes.Clone(o.items[len(o.items)-1].Key)
	}
	return o, nil
}

// list merges the namespace's records, one page at a time, with a listing of the origin.
func (f *liveFinder) list(ctx context.Context, q Query, yield func([]Item) bool) error {
	if listed := f.immutable.listed(ctx); listed != nil {
		return listed.list(ctx, q, yield)
	}
	// Directory markers are listed for callers that browse with a delimiter, and for writers, which
	// must find them to move or remove a directory. A reader's recursive listing omits them, since
	// they are not samples of a dataset.
	q.markers = len(q.Delimiter) > 0 || f.cluster.Namespace().WritesBack
	external := &externalMerger{finder: f, query: q, yield: yield}
	if err := f.listInto(ctx, q, external); err != nil {
		return err
	}
	external.finish()
	return nil
}

func (f *liveFinder) listInto(ctx context.Context, q Query, external *externalMerger) error {
	start := f.origin.horizon.now().sent
	if !q.Began.IsZero() {
		start -= instant(time.Since(q.Began))
	}
	isWritten := func(written dirset.Set) bool { return written.Overlaps(string(q.Prefix)) }
	head, err := f.unwrittenHead(ctx, q.consistency(), isWritten)
	if err != nil {
		return err
	}
	if head != nil {
		rules := f.freshness(head, start).continuing(q)
		if err := external.await(ctx, &rules); err != nil {
			return err
		}
		return f.origin.list(ctx, rules, q, external.pass)
	}
	q.Consistency = forRecords(q.Consistency)
	m := merger{finder: f, query: q, batchSize: q.pageSize(), yield: external.pass, uploading: map[string]bool{}}
	for !m.done {
		// The caller's limit is ignored. A small page might hold only tombstones and yield nothing, and
		// each further page of records starts a new listing of the origin.
		m.pending, err = f.readOverlay(ctx, m.query, listPageSize)
		if err != nil {
			return err
		}
		head, err := f.revisions.Head(ctx, m.query.consistency())
		if err != nil {
			return err
		}
		rules := f.freshness(head, start).continuing(q)
		if err := external.await(ctx, &rules); err != nil {
			return err
		}
		if err := m.merge(ctx, rules); err != nil {
			return err
		}
	}
	return nil
}

// A merger combines the origin's listing with the records of written keys.
//
// A clean record that agrees with the listing is thereby confirmed. A record that disagrees is not
// necessarily wrong, because the listing may predate its upload, so the merger asks the leader to
// confirm it. If the leader corrects any record, the merger reads the records again, starting after
// the last key that it has yielded.
type merger struct {
	finder  *liveFinder
	query   Query   // selects the keys that are left
	pending overlay // has the records that are left of one page
	yield   func([]Item) bool
	done    bool
	// batchSize is the number of pairs to confirm next. It starts at the caller's limit, so that testing
	// whether a directory exists does not confirm all of its files.
	batchSize int
	// uploading has the dirty keys that the merger has passed, each followed by the delimiter. While MinIO
	// writes or deletes an object, it lists the object's name as a directory. A listing must omit that
	// directory, or a deleted name would seem to come back.
	uploading map[string]bool
}

// A pair holds the record and the origin's item that have the same name. One of them may be nil.
type pair struct {
	record *overlayItem
	listed *Item
}

// isUploaded reports whether the origin's item is the object that the pair's record describes. The
// pair must have a record.
func (p pair) isUploaded() bool {
	if p.listed == nil || p.record.Dirty {
		return false
	}
	return origin.SameObject(string(p.record.Key), p.listed.originVersion, p.record.originVersion)
}

// merge yields the items that m.pending covers, or stops early at an outdated record.
func (m *merger) merge(ctx context.Context, f freshness) (err error) {
	below := m.query
	// Directory markers can have records too, which must be compared with the listing even if the
	// caller does not want markers.
	below.markers = true
	if below.Limit > 0 {
		below.Limit += len(m.pending.items) // each record may be a tombstone that removes a listed item
	}
	more := true
	listErr := m.finder.origin.list(ctx, f, below, func(page []Item) bool {
		reachesEnd := len(page) > 0 && m.pending.endsBy(page[len(page)-1].Key)
		more, err = m.emit(ctx, f, m.pairUp(page))
		return more && !reachesEnd
	})
	if err := errors.Join(err, listErr); err != nil || !more {
		return err
	}
	var rest []pair
	for len(m.pending.items) > 0 {
		rest = append(rest, pair{record: m.takeRecord()})
	}
	more, err = m.emit(ctx, f, rest)
	if more && m.pending.last == nil {
		m.done = true
	}
	return err
}

func (m *merger) takeRecord() *overlayItem {
	record := &m.pending.items[0]
	m.pending.items = m.pending.items[1:]
	return record
}

// pairUp returns the items of a page that m.pending covers, together with the records up to there.
func (m *merger) pairUp(page []Item) (pairs []pair) {
	for i := range page {
		p := pair{listed: &page[i]}
		key := p.listed.Key
		if !m.pending.covers(key) {
			break
		}
		for len(m.pending.items) > 0 && bytes.Compare(m.pending.items[0].Key, key) < 0 {
			pairs = append(pairs, pair{record: m.takeRecord()})
		}
		if len(m.pending.items) > 0 && bytes.Equal(m.pending.items[0].Key, key) {
			p.record = m.takeRecord()
		}
		if hidesMarker(m.pending.items, *p.listed) {
			p.listed = nil
		}
		if p != (pair{}) {
			pairs = append(pairs, p)
		}
	}
	return pairs
}

// hidesMarker reports whether an item of the origin is an implicit directory marker, which is how a
// file system lists an empty directory, and a key in that directory has a record. following holds
// the records that sort after the item.
//
// A file system cannot create or remove a directory and its only file in one step, so an upload leaves the
// directory empty for a moment. Listing its marker would bring back a directory that a job has deleted.
func hidesMarker(following []overlayItem, it Item) bool {
	implicit := it.originVersion == origin.ImplicitMarkerVersion
	return implicit && len(following) > 0 && bytes.HasPrefix(following[0].Key, it.Key)
}

// emit yields the items of some pairs, unless one has an outdated record. It reports whether to go on.
func (m *merger) emit(ctx context.Context, f freshness, pairs []pair) (more bool, err error) {
	for {
		batch := pairs[:min(len(pairs), m.batchSize)]
		pairs = pairs[len(batch):]
		m.batchSize = min(2*m.batchSize, listPageSize)
		more, err = m.emitBatch(ctx, f, batch)
		if !more || len(pairs) == 0 {
			return more, err
		}
	}
}

func (m *merger) emitBatch(ctx context.Context, f freshness, pairs []pair) (more bool, err error) {
	outdated, err := m.finder.origin.confirm(ctx, f, m.compare(pairs), forList)
	if err != nil {
		return false, err
	}
	if len(outdated) > 0 {
		m.query.Consistency = read.Linearizable
		return false, nil
	}
	var page []Item
	for _, p := range pairs {
		item, exists, err := m.resolve(ctx, p)
		if err != nil {
			return false, err
		}
		m.query.StartAfter = item.Key
		if exists {
			page = append(page, item)
		}
	}
	m.query.StartAfter = bytes.Clone(m.query.StartAfter)
	m.done = !m.yield(m.query.filter(page))
	return !m.done, nil
}

// compare notes which clean records the listing confirms, and returns the others.
func (m *merger) compare(pairs []pair) (differing []lookup) {
	for _, p := range pairs {
		if p.record == nil || p.record.IsPrefix || p.record.Dirty || (p.record.deleted && p.listed == nil) {
			continue
		}
		name := string(p.record.Key)
		if p.isUploaded() {
			m.finder.origin.addConfirmation(name, confirmation{p.record.Version, p.listed.listed.sent})
			continue
		}
		differing = append(differing, lookup{name, &read.Result{Record: read.Record{Version: p.record.Version}}})
	}
	return differing
}

// resolve returns the item of a pair whose record is confirmed. If the records and the origin
// disagree on whether a subdirectory exists, resolve lists the subdirectory to find out.
func (m *merger) resolve(ctx context.Context, p pair) (item Item, exists bool, err error) {
	if p.record == nil {
		exists = true
		if p.listed.IsPrefix && m.uploading[string(p.listed.Key)] {
			exists, err = m.hasKeys(ctx, p.listed.Key)
		}
		return *p.listed, exists, err
	}
	exists = !p.record.deleted
	if !p.record.IsPrefix {
		if p.record.Dirty && len(m.query.Delimiter) > 0 {
			m.uploading[string(p.record.Key)+string(m.query.Delimiter)] = true
		}
		item = p.record.Item
		if p.isUploaded() {
			item.originTime = p.listed.ModTime
		}
		return item, exists, nil
	}
	if isListed := p.listed != nil; exists != isListed && !p.record.Dirty {
		exists, err = m.hasKeys(ctx, p.record.Key)
	}
	return Item{Key: p.record.Key, IsPrefix: true}, exists, err
}

// hasKeys reports whether any key has the prefix.
func (m *merger) hasKeys(ctx context.Context, prefix []byte) (found bool, err error) {
	first := Query{Prefix: prefix, Delimiter: m.query.Delimiter, Limit: 1, Consistency: m.query.Consistency}
	err = m.finder.list(ctx, first, func(page []Item) bool {
		found = len(page) > 0
		return !found
	})
	return found, err
}
