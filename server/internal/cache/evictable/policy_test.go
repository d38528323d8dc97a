package evictable

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// A simulation applies a policy to one shard.
type simulation struct {
	policy  *policy
	limit   int64
	records []record
	version uint64
}

func newSimulation(limit int64) *simulation {
	return &simulation{policy: newPolicy(1, newHistory(1<<20)), limit: limit}
}

func hasTag(tag layout.KeyTag) func(record) bool { return func(r record) bool { return r.tag == tag } }

func (s *simulation) has(key int) bool {
	return slices.ContainsFunc(s.records, hasTag(layout.KeyTag(key)))
}

func (s *simulation) put(t *testing.T, key int, size int64) {
	s.version++
	r := record{&kvdv1.EvictableRecord{Version: s.version, ChargedBytes: size}, layout.KeyTag(key)}
	s.records = append(slices.DeleteFunc(s.records, hasTag(r.tag)), r)
	for written := []record{r}; ; written = nil {
		u := usage{keys: int64(len(s.records)), limit: s.limit}
		for _, r := range s.records {
			u.bytes += r.GetChargedBytes()
		}
		victims := s.policy.choose(u, written, slices.Clone(s.records))
		if len(victims) == 0 {
			require.LessOrEqual(t, u.bytes, s.limit)
			require.True(t, s.has(key), "the newest value was evicted")
			return
		}
		s.records = slices.DeleteFunc(s.records, func(r record) bool { return slices.Contains(victims, r) })
	}
}

// epoch reads each of n keys from first on, puts those that miss, and returns the share of hits.
func (s *simulation) epoch(t *testing.T, rng *rand.Rand, first, n int) float64 {
	hits := 0
	for _, i := range rng.Perm(n) {
		if s.has(first + i) {
			s.policy.noteRead(layout.KeyTag(first + i))
			hits++
		} else {
			s.put(t, first+i, 100)
		}
	}
	return float64(hits) / float64(n)
}

func TestPolicyKeepsTheShareThatFits(t *testing.T) {
	const fit = 200
	for _, keys := range []int{250, 400, 800} {
		rng := rand.New(rand.NewPCG(1, 1))
		s := newSimulation(100 * fit)
		want := 0.88 * fit / float64(keys)
		s.epoch(t, rng, 1, keys)
		for range 6 {
			require.Greater(t, s.epoch(t, rng, 1, keys), want, "%d keys", keys)
		}
		for range 5 {
			s.epoch(t, rng, 1000, keys)
		}
		require.Greater(t, s.epoch(t, rng, 1000, keys), want, "%d keys of another dataset", keys)
	}
}

func TestPolicyKeepsValuesInUseDuringAFlood(t *testing.T) {
	const inUse = 60
	rng := rand.New(rand.NewPCG(1, 1))
	s := newSimulation(100 * 100)
	s.epoch(t, rng, 1, inUse)
	for round := range 4 {
		require.InDelta(t, 1, s.epoch(t, rng, 1, inUse), 0)
		s.epoch(t, rng, 1000*(round+1), 300)
	}
}

func TestPolicyFitsTheNewestOfAnySize(t *testing.T) {
	const limit = 1 << 16
	rng := rand.New(rand.NewPCG(1, 1))
	s := newSimulation(limit)
	for range 3000 {
		s.put(t, 1+rng.IntN(100), 1+rng.Int64N(limit>>rng.IntN(12)))
		s.policy.noteRead(layout.KeyTag(1 + rng.IntN(100)))
	}
}

func TestReadNewestEndsWithTheNewest(t *testing.T) {
	const newest = 3000 // records of 1 KiB, about three times what a response takes
	key := make([]byte, 1<<10)
	scan := func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		for version := from; version <= newest; version++ {
			if !f(&kvdv1.EvictableRecord{Key: key, Version: version}) {
				break
			}
		}
		return nil
	}
	for _, applied := range []uint64{newest, 1 << 40} { // Other namespaces may have written since.
		page, err := readNewest(scan, 0, applied)
		require.NoError(t, err)
		require.Less(t, len(page), newest/2)
		require.EqualValues(t, newest, page[len(page)-1].GetVersion())
	}
}

func TestOnlyAWaitingPutOverridesTheClocks(t *testing.T) {
	early := record{&kvdv1.EvictableRecord{WrittenUnixMs: 1}, 1}
	late := record{&kvdv1.EvictableRecord{WrittenUnixMs: 2}, 2}
	for waits, want := range map[bool]record{false: late, true: early} {
		written := []record{late, early}
		sortWrites(written, &kvdv1.EvictorReport{LastWrite: uint64(early.tag), OverLimit: waits})
		require.Equal(t, want.tag, written[1].tag)
	}
}
