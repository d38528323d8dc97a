package object

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// # The order of writes
//
// A cluster's log orders the writes of which the cluster has records. But a directory can mix those
// with objects that have no record, and either kind can be the newer one. For example, a job keeps
// reading step/shards/, so the cluster keeps the records of the shards after it has removed the record
// of the marker step/done. All items are therefore ordered by their objects in the origin:
//
//  1. An object's position is its time in the origin. If several objects have the same time, as those
//     of one second do in S3, their write IDs break the tie. The origin's time comes first because
//     writers' clocks can differ.
//  2. A write that the origin lacks has a position after all objects.
//  3. A write with a record takes the position of a later write in the log if that position is
//     earlier. For example, a log file may be uploaded after a checkpoint that was written later.
//     Records thus always keep the order of the log.
//
// Among objects that have no record, breaking a tie costs a HEAD request for each object. Objects
// of the same second remain unordered if another program wrote them. See markers.go for those.
//
// Refusing to rename files of unknown order was rejected, because that would refuse almost any
// directory that another program has uploaded. Reconsider how directories are renamed if buckets
// come to rename a prefix atomically.

// parallelWriteIDs is the number of objects whose write IDs a direct namespace requests at once.
const parallelWriteIDs = parallelDeletes

// A writeIDFinder is the finder of a namespace whose objects kvd may have written.
type writeIDFinder interface {
	writeIDs(ctx context.Context, keys [][]byte) ([]keyWriteIDs, error)
}

// keyWriteIDs has the values of origin.Write.ID for one key.
type keyWriteIDs struct {
	stored string // empty if the origin has no object, or if kvd did not write the object
	queued string // of the newest change that awaits upload, if any
}

// An OrderedItem is an item of InWriteOrder.
type OrderedItem struct {
	Item
	Place
}

// InWriteOrder returns listed items from the oldest to the newest, but with likely markers delayed (markers.go). It
// sets each item's WriteOrder to its rank. Items get the same rank if they are in one wave (waves.go).
func (ns *Namespace) InWriteOrder(ctx context.Context, items []Item) ([]OrderedItem, error) {
	writes := make([]writtenItem, len(items))
	for i, item := range items {
		writes[i] = newWrittenItem(item)
	}
	if finder, ok := ns.finder.(writeIDFinder); ok && len(writes) > 1 {
		if err := ns.readWriteIDs(ctx, writes, finder); err != nil {
			return nil, err
		}
	}
	followLog(writes)
	slices.SortStableFunc(writes, compareWrites)
	return placeUnrecorded(rank(writes)), nil
}

// placeUnrecorded delays the likely markers among ranked items, and ranks the items again.
func placeUnrecorded(items []OrderedItem) []OrderedItem {
	files := make([]PlacedFile, len(items))
	for i := range items {
		it := &items[i]
		it.rank = it.WriteOrder
		files[i] = PlacedFile{Key: string(it.Key), ModTime: Time(it.ModTime), Place: &it.Place}
	}
	DelayLikelyMarkers(files)
	slices.SortStableFunc(items, func(a, b OrderedItem) int { return a.Compare(b.Place) })
	var order uint64
	for i := range items {
		if i == 0 || items[i].Compare(items[i-1].Place) != 0 {
			order++
		}
		items[i].WriteOrder = order
	}
	return items
}

// rank returns the items of sorted writes, with their ranks.
func rank(writes []writtenItem) []OrderedItem {
	items := make([]OrderedItem, len(writes))
	var order uint64
	var current wave
	for i, w := range writes {
		items[i] = OrderedItem{Item: w.Item, Place: Place{Recorded: w.hasID || w.hasRecord()}}
		isTie := i > 0 && !items[i-1].Recorded && !items[i].Recorded && compareWrites(writes[i-1], w) == 0
		if i == 0 || (!isTie && !current.join(w.span)) {
			current = newWave(w.span)
			order++
		}
		items[i].WriteOrder = order
	}
	return items
}

// A writePosition orders the objects of an origin. The fields after originTime come from the
// object's write ID. They are zero for another program's object, or if the order does not depend on
// them.
type writePosition struct {
	originTime int64 // Unix milliseconds, or notUploaded
	writeTime  time.Time
	version    uint64 // orders a cluster's writes of the same millisecond
}

const notUploaded = math.MaxInt64

func (p writePosition) compare(other writePosition) int {
	return cmp.Or(
		cmp.Compare(p.originTime, other.originTime),
		p.writeTime.Compare(other.writeTime),
		cmp.Compare(p.version, other.version),
	)
}

// A writtenItem is an item with the position of its write.
type writtenItem struct {
	Item
	position writePosition
	span     origin.WriteSpan // zero if it is unknown
	hasID    bool             // kvd has written the object
}

func newWrittenItem(item Item) writtenItem {
	w := writtenItem{Item: item}
	if w.hasRecord() {
		w.position.originTime = cmp.Or(item.originTime, notUploaded)
	} else {
		w.position.originTime = cmp.Or(item.originTime, item.ModTime)
	}
	return w
}

// hasRecord reports whether the cluster knows the write's place in its log.
func (w writtenItem) hasRecord() bool { return w.WriteOrder != 0 }

func compareWrites(a, b writtenItem) int {
	return cmp.Or(a.position.compare(b.position), cmp.Compare(a.WriteOrder, b.WriteOrder))
}

// readWriteIDs completes the writes with what their IDs say. Listings do not include write IDs, so each
// object costs a request to the origin.
func (ns *Namespace) readWriteIDs(ctx context.Context, writes []writtenItem, finder writeIDFinder) error {
	keys := make([][]byte, len(writes))
	counts := map[int64]int{}
	lacksRecord := map[int64]bool{}
	for i, w := range writes {
		keys[i] = w.Key
		counts[w.position.originTime]++
		if !w.hasRecord() {
			lacksRecord[w.position.originTime] = true
		}
	}
	ids, err := finder.writeIDs(ctx, keys)
	if err != nil {
		return err
	}
	for i, id := range ids {
		w := &writes[i]
		w.hasID = id.stored != ""
		w.span = w.findSpan(id, ns.Info().Origin+string(w.Key))
		// The ID breaks a tie between objects with the same time in the origin, unless all of them have records.
		if counts[w.position.originTime] > 1 && lacksRecord[w.position.originTime] {
			w.position.writeTime = origin.WriteTime(id.stored)
			if uploaded, ok := origin.ParseClusterWriteID(id.stored); ok {
				w.position.version = uploaded.Version
			}
		}
	}
	return nil
}

// findSpan returns the span of the listed write. It returns the zero span if the write has none, or if the IDs
// are known to belong to another write of the key.
func (w writtenItem) findSpan(ids keyWriteIDs, url string) origin.WriteSpan {
	span, _ := origin.ParseWriteSpan(cmp.Or(ids.queued, ids.stored), url)
	isListed := ids.queued == ""
	if w.hasRecord() {
		isListed = span.Committed == w.WriteOrder
	}
	if !isListed {
		return origin.WriteSpan{}
	}
	return span
}

// followLog performs step 3. It reorders writes.
func followLog(writes []writtenItem) {
	slices.SortStableFunc(writes, func(a, b writtenItem) int { return cmp.Compare(a.WriteOrder, b.WriteOrder) })
	for i := len(writes) - 2; i >= 0 && writes[i].hasRecord(); i-- {
		next := writes[i+1].position
		if next.compare(writes[i].position) < 0 {
			writes[i].position = next
		}
	}
}

// writeIDs implements writeIDFinder. It asks the leader of the upload queue's shard.
func (f *liveFinder) writeIDs(ctx context.Context, keys [][]byte) ([]keyWriteIDs, error) {
	namespace := f.cluster.Namespace()
	_, shard := namespace.HashKey(layout.WatermarkKey(namespace.ID))
	call := session.LeaderCall{Cluster: f.cluster, Shard: shard, Op: "read the order of writes", Bulk: true}
	var ids []keyWriteIDs
	for batch := range slices.Chunk(keys, layout.MaxCacheBatch) {
		req := &kvdv1.GetWriteIDsRequest{NamespaceId: namespace.ID, Keys: batch}
		err := call.Run(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error {
			resp, err := r.WriteBack.GetWriteIDs(ctx, req)
			if err != nil {
				return conn.Idempotent(conn.FromRPC(r.Addr, err))
			}
			queued := resp.GetQueuedIds()
			if len(resp.GetWriteIds()) != len(batch) || len(queued) != len(batch) {
				return fmt.Errorf("%w: %s has not answered for each key; upgrade it", kvd.ErrIncompatible, r.Addr)
			}
			for i, stored := range resp.GetWriteIds() {
				ids = append(ids, keyWriteIDs{stored: string(stored), queued: string(queued[i])})
			}
			return nil
		})
		// A node of protocol 29 does not answer for a namespace without a queue. A reader can also
		// do without a quorum, and then has only the objects' times.
		if errors.Is(err, kvd.ErrUnavailable) && !errors.Is(err, kvd.ErrOrigin) && !namespace.WritesBack {
			return make([]keyWriteIDs, len(keys)), ctx.Err()
		}
		if err != nil {
			return nil, err
		}
	}
	return ids, nil
}
