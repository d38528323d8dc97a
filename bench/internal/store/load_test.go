package store

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeStore is an in-memory store that can inject delays, errors and corruption.
type fakeStore struct {
	delay   time.Duration
	err     error
	corrupt func([]byte) []byte

	mu     sync.Mutex
	values map[string][]byte
	gets   map[string]int
	puts   int
}

func newFakeStore() *fakeStore {
	return &fakeStore{values: map[string][]byte{}, gets: map[string]int{}, corrupt: bytes.Clone}
}

func (f *fakeStore) get(_ context.Context, k key, _ []byte) ([]byte, error) {
	<-time.After(f.delay)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.gets[k.text]++
	return f.corrupt(bytes.Clone(f.values[k.text])), f.err
}

func (f *fakeStore) put(_ context.Context, k key, value []byte) error {
	<-time.After(f.delay)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.puts++
	f.values[k.text] = bytes.Clone(value)
	return f.err
}

func (f *fakeStore) getMany(ctx context.Context, keys []key, values [][]byte) (err error) {
	seen := map[string]bool{}
	for i, k := range keys {
		if seen[k.text] {
			return errors.New("duplicate keys")
		}
		seen[k.text] = true
		if values[i], err = f.get(ctx, k, nil); err != nil {
			return err
		}
	}
	return nil
}

func smallLoad(op operation) workload {
	return workload{
		Op:       op,
		Callers:  4,
		Batch:    30,
		Keys:     50,
		Warmup:   20 * time.Millisecond,
		Duration: 100 * time.Millisecond,
	}
}

// measureFake runs one round in virtual time against a preloaded store that takes 1 ms per key.
func measureFake(t *testing.T, w workload, configure func(*fakeStore)) (f *fakeStore, s sample, err error) {
	testutil.Bubble(t, func(t *testing.T) {
		f = newFakeStore()
		require.NoError(t, newGenerator(smallLoad(opPreload), f).preload(t.Context()))
		require.Len(t, f.values, w.Keys)
		f.delay, f.puts = time.Millisecond, 0
		configure(f)
		s, err = newGenerator(w, f).measure(t.Context(), round{Begin: time.Now()})
	})
	return f, s, err
}

func TestMeasureCountsKeysAfterWarmup(t *testing.T) {
	for _, op := range []operation{opGet, opPut, opGetMany} {
		_, s, err := measureFake(t, smallLoad(op), func(*fakeStore) {})
		require.NoError(t, err)
		require.InDelta(t, 4000, s.perSecond(), 0.01, "%s by four callers at 1 ms per key", op)
	}
}

func TestMeasureKeepsTheLastSlowOperation(t *testing.T) {
	w := smallLoad(opPut)
	_, s, err := measureFake(t, w, func(f *fakeStore) { f.delay = time.Second })
	require.NoError(t, err)
	require.Equal(t, time.Second-w.Warmup, s.Elapsed)
	h := hdrhistogram.Import(s.Latency)
	require.EqualValues(t, w.Callers, h.TotalCount())
	require.InEpsilon(t, 1e6, percentileMicros(h, 50), 0.01)
}

func TestYCSBMixes(t *testing.T) {
	for op, want := range map[operation]float64{opYCSBA: 0.5, opYCSBB: 0.05, opYCSBC: 0} {
		w := smallLoad(op)
		w.Warmup = 0
		w.Duration = time.Second
		f, s, err := measureFake(t, w, func(*fakeStore) {})
		require.NoError(t, err)
		require.InDelta(t, want, float64(f.puts)/s.Keys, 0.02, op)
		hottest := slices.Max(slices.Collect(maps.Values(f.gets)))
		require.InDelta(t, 0.22, float64(hottest)/(s.Keys-float64(f.puts)), 0.04, "share of the first of 50 Zipf ranks")
	}
}

func TestMeasureFailsOnErrorsAndCorruption(t *testing.T) {
	for _, op := range []operation{opGet, opGetMany} {
		for name, corrupt := range map[string]func([]byte) []byte{
			"short":           func(v []byte) []byte { return v[:len(v)-1] },
			"wrong key":       func(v []byte) []byte { v[0] ^= 1; return v },
			"end overwritten": func(v []byte) []byte { v[len(v)-1] ^= 1; return v },
		} {
			_, _, err := measureFake(t, smallLoad(op), func(f *fakeStore) { f.corrupt = corrupt })
			require.ErrorContains(t, err, "incorrect value", name)
		}
		_, _, err := measureFake(t, smallLoad(op), func(f *fakeStore) { f.err = context.Canceled })
		require.ErrorIs(t, err, context.Canceled)
	}
}

func TestKeysAndValuesComeFromTheSeed(t *testing.T) {
	a, b, other := makeKeys(1000, 7), makeKeys(1000, 7), makeKeys(1000, 8)
	require.Equal(t, a, b)
	require.NotEqual(t, a[0].text, other[0].text)
	seen := map[string]bool{}
	for i, k := range a {
		require.Len(t, k.bytes, 20)
		require.Equal(t, k.text, string(k.bytes))
		require.EqualValues(t, i, k.index)
		require.False(t, seen[k.text])
		seen[k.text] = true
	}
	require.Equal(t, dataset.RandomBytes(100, 7), dataset.RandomBytes(100, 7))
	require.NotEqual(t, dataset.RandomBytes(100, 7), dataset.RandomBytes(100, 8))
}
