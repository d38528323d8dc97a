package object

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// A node can tell its clients to follow the origin. They then ignore the current revision, and treat
// descriptions and clean records as a cache: each counts only if the origin has recently confirmed its
// version, in a lookup or a listing. A key's absence is never taken on trust, because a program often
// looks for a file just before another host writes it.

// maxConfirmations limits each of a follower's two generations.
const maxConfirmations = 1 << 18

// A follower remembers which versions the origin has recently confirmed. It is safe for concurrent
// use. A nil follower remembers nothing.
type follower struct {
	now func() int64 // in nanoseconds
	ttl int64

	mu           sync.Mutex
	young, old   map[string]confirmation
	youngExpires int64
}

type confirmation struct {
	version uint64
	asked   requestStart
}

// A requestStart says when a request to the origin began.
type requestStart struct {
	nanos    int64
	sequence uint64 // of originFinder.localWrites
}

func (f *originFinder) startRequest() requestStart {
	return requestStart{nanos: f.cluster.Nanos(), sequence: f.localWrites.Sequence()}
}

// writtenSince reports whether a writer on this host has invalidated a key or directory.
func (f *originFinder) writtenSince(name string, sequence uint64) bool {
	return f.localWrites.InvalidatedSince(strings.TrimPrefix(name, f.cluster.Namespace().Prefix), sequence)
}

func newFollower(now func() int64, ttl time.Duration) *follower {
	return &follower{now: now, ttl: int64(ttl)}
}

// confirm records that a version of a key was current at some time after asked.
func (f *follower) confirm(key []byte, version uint64, asked requestStart) {
	if f == nil {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := f.now(); f.young == nil || now >= f.youngExpires || len(f.young) == maxConfirmations {
		f.old = f.young
		f.young = map[string]confirmation{}
		f.youngExpires = now + f.ttl
	}
	f.young[string(key)] = confirmation{version, asked}
}

// doubt withdraws a key's confirmation.
func (f *follower) doubt(key []byte) { f.confirm(key, 0, requestStart{}) }

// confirmed returns a key's confirmation if it is younger than maxAge, and otherwise the zero value.
func (f *follower) confirmed(key []byte, maxAge time.Duration) confirmation {
	f.mu.Lock()
	defer f.mu.Unlock()
	c, ok := f.young[string(key)]
	if !ok {
		c = f.old[string(key)]
	}
	if f.now()-c.asked.nanos >= int64(maxAge) {
		return confirmation{}
	}
	return c
}

// confirmed returns the version of a key that a lookup may use without asking the origin, or zero.
func (f *originFinder) confirmed(key []byte) uint64 {
	c := f.follower.confirmed(key, f.maxAge(string(key), time.Duration(f.follower.ttl)))
	if f.writtenSince(string(key), c.asked.sequence) {
		return 0
	}
	return c.version
}

// describeRecent is like chunk.Reader.Describe, but accepts only descriptions that are confirmed.
func (f *originFinder) describeRecent(ctx context.Context, keys []chunk.Unlisted, invalidations uint64, willRead bool) {
	for i := range keys {
		u := keys[i : i+1]
		if version := f.confirmed(u[0].Key); version != 0 {
			f.chunks.Describe(ctx, u, invalidations, willRead)
			if u[0].Err == nil && f.versionOf(u[0]) == version {
				continue
			}
		}
		f.revalidate(ctx, u, invalidations, willRead)
	}
}

// revalidate is like chunk.Reader.Revalidate, and records the origin's answers.
func (f *originFinder) revalidate(ctx context.Context, keys []chunk.Unlisted, invalidations uint64, willRead bool) {
	asked := f.startRequest()
	f.chunks.Revalidate(ctx, keys, invalidations, willRead)
	for _, u := range keys {
		if u.Err == nil {
			f.follower.confirm(u.Key, f.versionOf(u), asked)
		} else {
			f.follower.doubt(u.Key)
		}
	}
}

func (f *originFinder) versionOf(u chunk.Unlisted) uint64 {
	return f.chunks.Scope().Manifest(u.Key, u.Version, u.Size).ObjectVersion()
}

// revalidate removes the clean records of those keys that have changed in the origin. It does nothing
// unless reads follow the origin.
func (f *writableFinder) revalidate(ctx context.Context, keys ...[]byte) error {
	if f.origin.follower == nil {
		return nil
	}
	for _, key := range keys {
		if f.cluster.Namespace().CheckKey(key) != nil {
			continue
		}
		if err := f.revalidateRecord(ctx, key); err != nil {
			return err
		}
	}
	return nil
}

func (f *writableFinder) revalidateRecord(ctx context.Context, key []byte) error {
	follower := f.origin.follower
	asked := f.cluster.Nanos()
	opts := read.Options{Consistency: read.Linearizable, OmitValue: true}
	record, err := f.records.Get(ctx, f.cluster.Namespace().StoredKey(key), nil, opts)
	if errors.Is(err, conn.ErrNotFound) {
		return nil
	}
	if err != nil || record.Version == f.origin.confirmed(key) {
		return err
	}
	watermark, err := f.watermark(ctx, read.Linearizable)
	if err != nil {
		return err
	}
	if record.Version <= watermark {
		removed, err := f.compareWithOrigin(ctx, key, record.Version)
		if err != nil || removed {
			return err
		}
	}
	if record.Manifest != nil && record.Manifest.IsTombstone() {
		follower.doubt(key)
	} else {
		follower.confirm(key, record.Version, requestStart{nanos: asked})
	}
	return nil
}

// compareWithOrigin removes a clean record if the origin contradicts it.
func (f *writableFinder) compareWithOrigin(ctx context.Context, key []byte, version uint64) (removed bool, err error) {
	head, err := f.origin.head(ctx, read.Linearizable)
	if err != nil {
		return false, err
	}
	key = bytes.Clone(key)
	compare := func(ctx context.Context) (bool, error) {
		current := []chunk.Unlisted{{Key: key}}
		f.origin.revalidate(ctx, current, head.Invalidations, false)
		if err := current[0].Err; err != nil && !errors.Is(err, conn.ErrNotFound) {
			return false, err
		}
		found := &kvdv1.ReconcileRequest_Key{Key: key, Version: version, OriginVersion: []byte(current[0].Version)}
		results, err := f.reconcile(ctx, found)
		return err == nil && results[0], err
	}
	if f.origin.seen == nil {
		return compare(ctx)
	}
	// Like a cached listing, the record stands in for the origin during an outage.
	removed, err = askBriefly(ctx, f.origin, compare)
	if errors.Is(err, conn.ErrOriginUnavailable) {
		return false, nil
	}
	return removed, err
}

// reconcile tells the leader of the write-back keys what the origin has, and reports which records it removed.
func (f *writableFinder) reconcile(
	ctx context.Context, keys ...*kvdv1.ReconcileRequest_Key,
) (removed []bool, err error) {
	if len(keys) == 0 {
		return nil, nil
	}
	req := &kvdv1.ReconcileRequest{NamespaceId: f.cluster.Namespace().ID, Keys: keys}
	_, shard := f.cluster.Namespace().HashKey(layout.WatermarkKey(req.NamespaceId))
	err = f.cluster.CallLeader(ctx, "compare with the bucket", shard, func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.WriteBack.Reconcile(ctx, req)
		removed = resp.GetRemoved()
		return err
	})
	return removed, err
}

// An originPage is a part of a listing of the origin.
type originPage struct {
	items []Item
	last  bool  // the origin has no further items
	asked int64 // when the listing began
}

// reaches reports whether the listing has got as far as a key.
func (p originPage) reaches(key []byte) bool {
	return p.last || (len(p.items) > 0 && bytes.Compare(key, p.items[len(p.items)-1].Key) <= 0)
}

func (p originPage) find(key []byte) (Item, bool) {
	i, found := slices.BinarySearchFunc(p.items, key, func(it Item, key []byte) int { return bytes.Compare(it.Key, key) })
	if !found {
		return Item{}, false
	}
	return p.items[i], true
}

// withoutOutdated removes the items of an overlay that the next page of the origin's listing
// contradicts, along with their records. It does nothing unless reads follow the origin.
func (f *writableFinder) withoutOutdated(
	ctx context.Context, q Query, written []overlayItem, page originPage,
) ([]overlayItem, error) {
	if f.origin.follower == nil || *q.recalled {
		return written, nil
	}
	var clean []*kvdv1.ReconcileRequest_Key
	for i := 0; i < len(written) && page.reaches(written[i].Key); i++ {
		it := &written[i]
		listed, found := page.find(it.Key)
		var err error
		switch {
		case it.compared:
		case it.IsPrefix && !it.deleted && !found:
			it.deleted, err = f.isEmpty(ctx, q, it.Key) // which compares the keys below it
		case !it.IsPrefix && !it.Dirty:
			clean = append(clean, &kvdv1.ReconcileRequest_Key{
				Key: it.Key, Version: it.Version, OriginVersion: listed.originVersion,
			})
		}
		if err != nil {
			return nil, err
		}
		it.compared = true
	}
	removed, err := f.reconcile(ctx, clean...)
	if err != nil {
		return nil, err
	}
	outdated := map[string]bool{}
	for i, k := range clean {
		switch {
		case removed[i]:
			outdated[string(k.Key)] = true
		case len(k.OriginVersion) > 0:
			f.origin.follower.confirm(k.Key, k.Version, requestStart{nanos: page.asked})
		}
	}
	return slices.DeleteFunc(written, func(it overlayItem) bool { return outdated[string(it.Key)] }), nil
}
