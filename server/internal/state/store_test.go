package state

import (
	"bytes"
	"context"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/test/testutil"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/origin"
)

// A cost is the work that a bucket has done.
type cost struct{ requests, markersSkipped int }

// A versionedBucket is an origin.Driver in which a deleted key leaves a delete marker, which every
// listing that covers the key must skip.
type versionedBucket struct {
	origin.ReadOnly
	// reversed makes it list in descending order, and take Query.After for a position in that order.
	reversed bool

	mu      sync.Mutex
	objects map[string][]byte
	markers []string // sorted
	cost    cost
}

func newVersionedBucket() *versionedBucket { return &versionedBucket{objects: map[string][]byte{}} }

func (b *versionedBucket) open(t *testing.T) *store {
	open := func(string) (origin.Driver, error) { return b, nil }
	s, err := openStore([]origin.Store{{URL: "s3://bucket/", Open: open}}, "s3://bucket/state/")
	require.NoError(t, err)
	t.Cleanup(s.close)
	return s
}

// measure returns the cost of f.
func (b *versionedBucket) measure(f func()) cost {
	b.cost = cost{}
	f()
	return b.cost
}

func (b *versionedBucket) begin() (end func()) {
	b.mu.Lock()
	b.cost.requests++
	return b.mu.Unlock
}

func (b *versionedBucket) describe(key string) (origin.Object, error) {
	data, ok := b.objects[key]
	if !ok {
		return origin.Object{}, origin.ErrNotFound
	}
	return origin.Object{Key: key, Size: int64(len(data)), Version: "1"}, nil
}

func (*versionedBucket) Close() error { return nil }

func (b *versionedBucket) Stat(_ context.Context, key string) (origin.Object, error) {
	defer b.begin()()
	return b.describe(key)
}

func (b *versionedBucket) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	obj, err := b.Stat(ctx, key)
	return obj, "", err
}

func (b *versionedBucket) Read(_ context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	defer b.begin()()
	obj, err := b.describe(r.Key)
	return obj, io.NopCloser(bytes.NewReader(b.objects[r.Key])), err
}

func (b *versionedBucket) Put(_ context.Context, w origin.Write, payload *origin.Payload) (string, error) {
	defer b.begin()()
	if _, exists := b.objects[w.Key]; exists {
		return "", origin.ErrChanged
	}
	data, err := io.ReadAll(payload.Open())
	b.objects[w.Key] = data
	return "1", err
}

func (b *versionedBucket) Delete(_ context.Context, key, _ string) error {
	defer b.begin()()
	delete(b.objects, key)
	i, _ := slices.BinarySearch(b.markers, key)
	b.markers = slices.Insert(b.markers, i, key)
	return nil
}

func (b *versionedBucket) List(_ context.Context, q origin.Query) (page origin.Page, _ error) {
	defer b.begin()()
	first, _ := slices.BinarySearch(b.markers, max(q.Prefix, q.After+"\x00"))
	end, _ := slices.BinarySearch(b.markers, q.Prefix+"\xff")
	b.cost.markersSkipped += max(0, end-first)
	for key := range b.objects {
		follows := q.After == "" || (key != q.After && (key > q.After) != b.reversed)
		if strings.HasPrefix(key, q.Prefix) && follows {
			obj, _ := b.describe(key)
			page.Objects = append(page.Objects, obj)
		}
	}
	slices.SortFunc(page.Objects, func(x, y origin.Object) int { return strings.Compare(x.Key, y.Key) })
	if b.reversed {
		slices.Reverse(page.Objects)
	}
	return page, nil
}

// A logWriter uses a store as a leaderTerm does.
type logWriter struct {
	t         *testing.T
	store     *store
	record    *kvdv1.StateRecord
	collected uint64
}

func (w *logWriter) append(edit func(*kvdv1.StateRecord)) {
	last, err := w.store.newest(w.t.Context())
	require.NoError(w.t, err)
	w.record = &kvdv1.StateRecord{}
	proto.Merge(w.record, last)
	w.record.Number++
	edit(w.record)
	markCollected(w.record, w.collected)
	require.NoError(w.t, w.store.append(w.t.Context(), w.record))
}

func (w *logWriter) renew() { w.append(func(*kvdv1.StateRecord) {}) }

// saveAndCollect appends one record, which names a new snapshot.
func (w *logWriter) saveAndCollect() {
	ctx := w.t.Context()
	before := oldestKept(w.record.GetNumber())
	candidates, err := w.store.listCandidates(ctx, w.record)
	require.NoError(w.t, err)
	file := index.Section(io.NewSectionReader(strings.NewReader("snapshot"), 0, 8))
	blob, err := w.store.writeBlob(ctx, newBlobName(w.record.GetNumber()), file)
	require.NoError(w.t, err)
	w.append(func(r *kvdv1.StateRecord) {
		markObsolete(r, supersededBlobs(r.GetSnapshot(), nil, nil))
		r.Snapshot = blob
	})
	require.NoError(w.t, w.store.writeHints(ctx, w.collected, w.record.GetNumber()))
	used := map[string]bool{blob.GetName(): true}
	require.NoError(w.t, w.store.deleteGarbage(ctx, candidates, w.record.GetNumber(), used))
	w.collected = before
}

// ageTo appends records up to the given number. Every tenth has a new snapshot.
func (w *logWriter) ageTo(number uint64) {
	for w.record.GetNumber() < number {
		if w.record.GetNumber()%10 == 9 {
			w.saveAndCollect()
		} else {
			w.renew()
		}
	}
}

func TestCostDoesNotGrowWithAge(t *testing.T) {
	testutil.Slow(t)
	bucket := newVersionedBucket()
	w := &logWriter{t: t, store: bucket.open(t)}
	findNewest := func() {
		r, err := bucket.open(t).newest(t.Context())
		require.NoError(t, err)
		require.Equal(t, w.record.GetNumber(), r.GetNumber())
	}
	w.ageTo(10)
	renewal := bucket.measure(w.renew)
	require.Equal(t, cost{requests: 4}, renewal)
	w.ageTo(350)
	start := bucket.measure(findNewest)
	period := bucket.measure(func() { w.ageTo(360) })

	w.ageTo(100_000)
	require.Equal(t, renewal, bucket.measure(w.renew))
	w.ageTo(100_150)
	oldStart := bucket.measure(findNewest)
	require.Equal(t, start.requests, oldStart.requests)
	require.LessOrEqual(t, oldStart.markersSkipped, len(hintIntervals)*hintInterval)
	require.Equal(t, period, bucket.measure(func() { w.ageTo(100_160) }))
	require.Greater(t, len(bucket.markers), 100_000)
	require.Less(t, len(bucket.objects), 30)
}

func TestNewestRecordIsFoundFromAnyGuess(t *testing.T) {
	for _, reversed := range []bool{false, true} {
		bucket := newVersionedBucket()
		bucket.reversed = reversed
		w := &logWriter{t: t, store: bucket.open(t)}
		w.ageTo(hintInterval + 50)
		for _, guess := range []uint64{0, 20, hintInterval + 45, 10 * hintInterval} {
			last, err := bucket.open(t).lastNumber(t.Context(), guess)
			require.NoError(t, err)
			require.Equal(t, w.record.GetNumber(), last)
		}

		// A paused writer can create a record again that has long been deleted.
		require.ErrorIs(t, bucket.open(t).append(t.Context(), &kvdv1.StateRecord{Number: 20}), errSuperseded)
	}
}
