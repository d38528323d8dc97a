package state

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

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
	src := index.Section(sectionOf("snapshot"))
	file, err := w.store.writeFile(ctx, newFileName(w.record.GetNumber()), src)
	require.NoError(w.t, err)
	w.append(func(r *kvdv1.StateRecord) {
		markObsolete(r, supersededFiles(r.GetSnapshot(), nil, nil))
		r.Snapshot = file
	})
	require.NoError(w.t, w.store.writeHints(ctx, w.collected, w.record.GetNumber()))
	used := map[string]bool{file.GetName(): true}
	require.NoError(w.t, w.store.deleteGarbage(ctx, candidates, w.record.GetNumber(), used))
	w.collected = before
}

// savePeriod is the number of records from one snapshot of a logWriter to the next.
const savePeriod = 10

// ageTo appends records up to the given number.
func (w *logWriter) ageTo(number uint64) {
	for w.record.GetNumber() < number {
		if next := w.record.GetNumber() + 1; next%savePeriod == 0 {
			w.saveAndCollect()
		} else {
			w.renew()
		}
	}
}

func TestCostDoesNotGrowWithAge(t *testing.T) {
	testutil.Slow(t)
	const (
		young = hintInterval
		old   = 100_000 // has superseded hints of the two lowest levels
		// pastHint is how far a new process must list from the latest hint.
		pastHint = hintInterval * 3 / 4
		// A renewal lists the log, reads a record, creates one, and lists again.
		renewalRequests = 4
	)
	bucket := newVersionedBucket()
	w := &logWriter{t: t, store: bucket.open(t)}
	findNewest := func() {
		r, err := bucket.open(t).newest(t.Context())
		require.NoError(t, err)
		require.Equal(t, w.record.GetNumber(), r.GetNumber())
	}
	runPeriod := func() { w.ageTo(w.record.GetNumber() + savePeriod) }

	w.ageTo(young)
	require.Equal(t, s3test.Usage{Requests: renewalRequests}, bucket.measure(w.renew))
	w.ageTo(young + pastHint)
	youngStart := bucket.measure(findNewest)
	youngPeriod := bucket.measure(runPeriod)
	youngObjects := len(bucket.Keys(""))

	w.ageTo(old)
	require.Equal(t, s3test.Usage{Requests: renewalRequests}, bucket.measure(w.renew))
	w.ageTo(old + pastHint)
	oldStart := bucket.measure(findNewest)
	require.Equal(t, youngStart.Requests, oldStart.Requests)
	require.LessOrEqual(t, oldStart.DeleteMarkers, len(hintIntervals)*hintInterval)
	require.Equal(t, youngPeriod, bucket.measure(runPeriod))
	require.Greater(t, bucket.deleteMarkers(t), old)
	require.Less(t, len(bucket.Keys("")), youngObjects+len(hintIntervals))
}

func TestNewestRecordIsFoundFromAnyGuess(t *testing.T) {
	const (
		newest    = hintInterval + 5*savePeriod
		collected = 2 * savePeriod
	)
	guesses := map[string]uint64{"none": 0, "collected": collected, "kept": newest - keptRecords/2, "too high": 2 * newest}
	for order, reversed := range map[string]bool{"ascending listings": false, "descending listings": true} {
		t.Run(order, func(t *testing.T) {
			bucket := newVersionedBucket()
			bucket.reversed = reversed
			w := &logWriter{t: t, store: bucket.open(t)}
			w.ageTo(newest)
			for name, guess := range guesses {
				last, err := bucket.open(t).lastNumber(t.Context(), guess)
				require.NoError(t, err)
				require.EqualValues(t, newest, last, "guess: %s", name)
			}

			// A paused writer can create a record again that has long been deleted.
			require.ErrorIs(t, bucket.open(t).append(t.Context(), &kvdv1.StateRecord{Number: collected}), errSuperseded)
		})
	}
}

func TestFileIsReadAcrossSegments(t *testing.T) {
	s := newVersionedBucket().open(t)
	contents := strings.Repeat("a", segmentSize) + "b"
	file, err := s.writeFile(t.Context(), newFileName(0), index.Section(sectionOf(contents)))
	require.NoError(t, err)

	segments := newSegmentCache(s)
	got := make([]byte, len("ab"))
	require.NoError(t, segments.readAt(t.Context(), file, got, segmentSize-1))
	require.Equal(t, "ab", string(got))
	require.ErrorIs(t, segments.readAt(t.Context(), file, got, segmentSize), io.ErrUnexpectedEOF)
}

func TestFileIsCompleteUnlessItsWriteFails(t *testing.T) {
	type test struct {
		fault   fault
		wantErr error
	}
	clustertest.RunCases(t, map[string]test{
		"one request lost":   {fault: once(unavailable)},
		"one request hung":   {fault: once(hung)},
		"one response lost":  {fault: once(responseLost)},
		"all responses lost": {fault: responseLost, wantErr: origin.ErrUncertain},
		"denied":             {fault: denied, wantErr: origin.ErrDenied},
	}, func(t *testing.T, test test) {
		client := newBucketClient(newVersionedBucket())
		client.inject(test.fault)
		s := client.open(t)
		file, err := s.writeFile(t.Context(), newFileName(0), index.Section(sectionOf("contents")))
		require.ErrorIs(t, err, test.wantErr)
		if test.wantErr == nil {
			got, err := s.readSegment(t.Context(), file, 0)
			require.NoError(t, err)
			require.Equal(t, "contents", string(got))
		}
	})
}
