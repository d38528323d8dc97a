package doctor

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// historyStore keeps the first and the last value of each key, and answers reads with a function of them.
type historyStore struct {
	answer func(first, last []byte) []byte
	putErr error

	mu          sync.Mutex
	first, last map[string][]byte
}

func (s *historyStore) Get(_ context.Context, key []byte, _ ...core.ReadOption) (kvd.Value, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return kvd.Value{Data: s.answer(s.first[string(key)], s.last[string(key)])}, nil
}

func (s *historyStore) Put(_ context.Context, key, value []byte, _ ...core.WriteOption) (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.first[string(key)] == nil {
		s.first[string(key)] = value
	}
	s.last[string(key)] = value
	return 0, s.putErr
}

func (s *historyStore) Delete(_ context.Context, key []byte, _ ...core.WriteOption) (uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.last, string(key))
	return 0, nil
}

func TestReadOutcomes(t *testing.T) {
	for name, test := range map[string]struct {
		answer func(first, last []byte) []byte
		want   Reads
	}{
		"current":   {func(_, last []byte) []byte { return last }, Reads{Count: 1}},
		"old":       {func(first, _ []byte) []byte { return first }, Reads{Count: 1, Stale: 1}},
		"truncated": {func(_, last []byte) []byte { return last[:4] }, Reads{Count: 1, Wrong: 1}},
		"torn": {
			func(first, last []byte) []byte { return slices.Concat(last[:32], first[32:]) }, Reads{Count: 1, Wrong: 1},
		},
	} {
		s := &historyStore{answer: test.answer, first: map[string][]byte{}, last: map[string][]byte{}}
		r := &register{key: []byte("a key of sixteen bytes or more"), size: 64}
		require.NoError(t, r.write(t.Context(), s))
		require.NoError(t, r.write(t.Context(), s))
		var got Reads
		require.NoError(t, r.read(t.Context(), s, &got))
		require.Equal(t, test.want, got, name)
	}
}

func TestCheckReadsCountsAndCleansUp(t *testing.T) {
	s := &historyStore{first: map[string][]byte{}, last: map[string][]byte{}}
	s.answer = func(_, last []byte) []byte { return last[1:] }
	reads := checkReads(t.Context(), s, time.Millisecond)
	require.Empty(t, reads.Error)
	require.Positive(t, reads.Count)
	require.Equal(t, reads.Count, reads.Wrong)
	require.Equal(t, Problem, findingFor(t, reads).Level)
	require.Empty(t, s.last)
}

func findingFor(t *testing.T, reads *Reads) Finding {
	h, v := roce()
	found := diagnose(&Report{Host: h, RDMA: v, Reads: reads}, Requirements{})
	require.Len(t, found, 1)
	return found[0]
}

func TestDenialHasARemedy(t *testing.T) {
	s := &historyStore{first: map[string][]byte{}, last: map[string][]byte{}, putErr: kvd.ErrDenied}
	require.Contains(t, findingFor(t, checkReads(t.Context(), s, 0)).Remedy, "--namespace")

	s.putErr = kvd.ErrUnavailable
	found := findingFor(t, checkReads(t.Context(), s, 0))
	require.Equal(t, Problem, found.Level)
	require.NotContains(t, found.Remedy, "--namespace")
}
