package policy

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/evictable/evictabletest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	simulatedShards = 3
	simulatedNodes  = 3
	sampleSize      = 128 // as in package evictable
	ampleMemory     = 1 << 30
)

// A simulation applies a policy to the shards of a namespace, as an evictor does. It implements
// evictabletest.Cache.
type simulation struct {
	t      *testing.T
	policy *Policy
	usage  Usage
	// late is the number of gets between the reports of each node. The nodes take turns.
	late int

	stored  map[layout.KeyTag]Record
	shards  [simulatedShards + 1][]Record // by version
	cursors [simulatedShards + 1]uint64
	version uint64
	gets    int
	reports [simulatedNodes][]*kvdv1.KeyRead
	// sampledReads arrive with the samples of the next round.
	sampledReads []*kvdv1.KeyRead
}

func newSimulation(t *testing.T, limit int64) *simulation {
	return &simulation{
		t:      t,
		policy: New(ampleMemory),
		usage:  Usage{Limit: limit},
		stored: map[layout.KeyTag]Record{},
	}
}

func (s *simulation) has(tag layout.KeyTag) bool {
	_, ok := s.stored[tag]
	return ok
}

func (s *simulation) Get(keys []evictabletest.Key) (missing []evictabletest.Key) {
	for _, key := range keys {
		tag := simulatedTag(key)
		_, found := s.stored[tag]
		if !found {
			missing = append(missing, key)
		}
		node := tag.Shard() % simulatedNodes
		s.reports[node] = append(s.reports[node], &kvdv1.KeyRead{Tag: uint64(tag), Found: found, AppliedIndex: s.version})
		s.gets++
		s.deliverReports()
	}
	return missing
}

func (s *simulation) deliverReports() {
	for node, reports := range s.reports {
		if s.late > 0 && s.gets%s.late != node*s.late/simulatedNodes {
			continue
		}
		s.policy.NoteReads(reports)
		s.reports[node] = nil
	}
}

// Put gives the records of a batch one version. The policy learns of them shard by shard, because
// each shard commits its part of a batch separately.
func (s *simulation) Put(keys []evictabletest.Key) {
	s.version++
	var written []Record
	for _, key := range keys {
		stored := &kvdv1.EvictableRecord{Version: s.version, WrittenUnixMs: int64(s.version), ChargedBytes: key.Size}
		r := Record{stored, simulatedTag(key)}
		s.remove(r.Tag)
		s.stored[r.Tag] = r
		s.shards[r.Tag.Shard()] = append(s.shards[r.Tag.Shard()], r)
		s.usage.Keys++
		s.usage.Bytes += key.Size
		written = append(written, r)
	}
	slices.SortStableFunc(written, func(a, b Record) int { return cmp.Compare(a.Tag.Shard(), b.Tag.Shard()) })
	for again := s.runRound(written); again; {
		again = s.runRound(nil)
	}
	if s.usage.Bytes > s.usage.Limit || (len(written) > 0 && !s.has(written[len(written)-1].Tag)) {
		s.t.Fatalf("the usage is %+v, and the newest value must be stored", s.usage)
	}
}

func (s *simulation) runRound(written []Record) (again bool) {
	s.policy.BeginRound(s.usage, written, s.sampledReads)
	s.sampledReads = nil
	if s.usage.Bytes <= s.usage.Limit {
		return false
	}
	var samples [simulatedShards + 1][]Record
	for shard, records := range s.shards {
		start := firstFrom(records, s.cursors[shard])
		for i := range min(len(records), sampleSize) {
			samples[shard] = append(samples[shard], records[(start+i)%len(records)])
		}
	}
	victims := s.policy.Choose(slices.Concat(samples[:]...))
	for shard, sample := range samples {
		s.cursors[shard] = s.policy.NextSample(sample)
	}
	for _, r := range victims {
		s.remove(r.Tag)
	}
	return len(victims) > 0 || s.policy.IsSearching()
}

func firstFrom(records []Record, version uint64) int {
	compare := func(r Record, v uint64) int { return cmp.Compare(r.GetVersion(), v) }
	i, _ := slices.BinarySearchFunc(records, version, compare)
	return i
}

func (s *simulation) remove(tag layout.KeyTag) {
	r, ok := s.stored[tag]
	if !ok {
		return
	}
	records := s.shards[tag.Shard()]
	i := firstFrom(records, r.GetVersion())
	i += slices.Index(records[i:], r)
	s.shards[tag.Shard()] = slices.Delete(records, i, i+1)
	delete(s.stored, tag)
	s.usage.Keys--
	s.usage.Bytes -= r.GetChargedBytes()
}

// newSimulatedJob returns a job on a simulation with room for some values of the mean size.
func newSimulatedJob(t *testing.T, room int) (*evictabletest.Job, *simulation) {
	s := newSimulation(t, int64(room)*evictabletest.MeanSize)
	rng := rand.New(rand.NewPCG(uint64(testutil.Seed(t)), 0))
	return &evictabletest.Job{T: t, Cache: s, Rand: rng, Room: room, Batch: 1, Sizes: evictabletest.EqualSizes}, s
}

func TestPolicyOnWorkloads(t *testing.T) {
	for _, c := range []struct {
		name        string
		batch, late int
		sizes       []int64
	}{
		{name: "prompt reports", batch: 1, sizes: evictabletest.EqualSizes},
		{name: "late reports", batch: 1, late: evictabletest.Room / 2, sizes: evictabletest.EqualSizes},
		{name: "mixed sizes", batch: 1, late: evictabletest.Room / 10, sizes: evictabletest.MixedSizes},
		{name: "batches", batch: 100, late: evictabletest.Room / 4, sizes: evictabletest.EqualSizes},
	} {
		for _, w := range evictabletest.Workloads {
			t.Run(c.name+"/"+w.Name, func(t *testing.T) {
				job, s := newSimulatedJob(t, evictabletest.Room)
				job.Batch = c.batch
				job.Sizes = c.sizes
				s.late = c.late
				w.Run(job)
			})
		}
	}
}

// Only a few of these keys are simulated, and the policy may not remember their last uses either.
func TestPolicyOnWorkloadsWithManyValues(t *testing.T) {
	testutil.Slow(t)
	const room = 30 * evictabletest.Room
	for name, memory := range map[string]int{"ample memory": ampleMemory, "little memory": room / 30 * lastUseBytes} {
		for _, w := range evictabletest.Workloads {
			if w.NeedsLastUses && memory != ampleMemory {
				continue
			}
			t.Run(name+"/"+w.Name, func(t *testing.T) {
				job, s := newSimulatedJob(t, room)
				job.Batch = 32
				s.policy = New(memory)
				s.late = room / 10
				w.Run(job)
				d := s.policy.duel
				require.Less(t, d.lru.values.len()+d.fixed.main.len()+d.fixed.probation.len(), room/3)
			})
		}
	}
}

func TestPolicyWithTenValues(t *testing.T) {
	const room = 10
	job, _ := newSimulatedJob(t, room)
	job.Epochs("a", 2*room, 5)
	job.Require(0.38, mean(job.Epochs("a", 2*room, 50)))
	job.Require(1, job.Epochs("b", room-1, 6)[5])
	job.Require(1, job.ReadBehindWriter("c", 2, 100))
}

func TestPolicyKeepsTheShareThatFits(t *testing.T) {
	for _, keys := range []int{evictabletest.Room * 5 / 4, 4 * evictabletest.Room, 8 * evictabletest.Room} {
		job, _ := newSimulatedJob(t, evictabletest.Room)
		job.Require(0.88*evictabletest.Room/float64(keys), job.Epochs("a", keys, 5)[2:]...)
	}
}

func TestLateReadsDoNotOutrankNewValues(t *testing.T) {
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.Epochs("a", evictabletest.Room, 1)
	s.late = 100 * evictabletest.Room
	job.Epochs("a", evictabletest.Room, 1)
	s.late = 0 // The reads of the last epoch are reported with the next get, after a hundred puts.
	job.Require(1, job.ReadBehindWriter("b", evictabletest.Room/10, evictabletest.Room))
}

// A read in one shard must not outrank the parts of a later batch that other shards have committed
// first.
func TestLateReadsDoNotOutrankANewBatch(t *testing.T) {
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.Batch = evictabletest.Room / 5
	job.Epochs("a", evictabletest.Room, 1)
	s.late = 100 * evictabletest.Room
	job.Epochs("a", evictabletest.Room, 1)
	batch := job.Keys("b", job.Rand.Perm(job.Batch))
	s.Put(batch)

	s.late = 0 // The reads of the last epoch are reported with the next get.
	job.Epochs("c", evictabletest.Room*3/5, 1)
	require.Empty(t, s.Get(batch), "the values of dataset a are older, and some of them are left")
}

// The first part of a batch makes the evictor begin a round, in which it learns of earlier reads in
// the shards that have yet to commit their parts.
func TestReadsDoNotOutrankAPartlyCommittedBatch(t *testing.T) {
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.Epochs("a", evictabletest.Room, 1)
	s.late = 100 * evictabletest.Room
	job.Epochs("a", evictabletest.Room, 1)
	s.sampledReads = slices.Concat(s.reports[:]...)
	clear(s.reports[:])
	batch := job.Keys("b", job.Rand.Perm(evictabletest.Room/5))
	firstPart := slices.DeleteFunc(batch, func(k evictabletest.Key) bool { return simulatedTag(k).Shard() != 1 })
	s.Put(firstPart)

	job.Epochs("c", evictabletest.Room*3/5, 1)
	require.Empty(t, s.Get(firstPart), "the values of dataset a are older, and some of them are left")
}

// The first values miss, until LRU has taken the lead.
func TestPolicyServesAReaderAfterEpochs(t *testing.T) {
	for _, lag := range []int{100, 400} {
		job, _ := newSimulatedJob(t, evictabletest.Room)
		job.Epochs("a", 2*evictabletest.Room, 4)
		job.Require(0.8, job.ReadBehindWriter("b", lag, 3*evictabletest.Room))
		job.Require(0.99, job.ReadBehindWriter("c", lag, 3*evictabletest.Room))
	}
}

// The popular values are the oldest records, so the samples must get past them.
func TestPolicySamplesPastPopularValues(t *testing.T) {
	const popular, lag = evictabletest.Room / 2, 100
	job, _ := newSimulatedJob(t, evictabletest.Room)
	job.Epochs("popular", popular, 1)
	for step := range 20 {
		require.InDelta(t, 1, job.ReadBehindWriter(fmt.Sprint(step), lag, lag), 0)
		require.InDelta(t, 1, job.Epochs("popular", popular, 1)[0], 0)
	}
}

func TestNewEvictorTakesOverAFullNamespace(t *testing.T) {
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.Epochs("a", 2*evictabletest.Room, 3)
	s.policy = New(ampleMemory)
	hits := job.Epochs("a", 2*evictabletest.Room, 5)
	job.Require(0.2, hits[:2]...) // Most seeds give over 40%, and a few just over 30%. LRU has 15%.
	job.Require(0.42, hits[2:]...)

	s.policy = New(ampleMemory)
	job.Require(0.9, job.Epochs("b", evictabletest.Room*9/10, 2)[1])
}

func TestPolicyToleratesDeletesAndALowerLimit(t *testing.T) {
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.Epochs("a", 2*evictabletest.Room, 3)
	for _, r := range slices.Clone(s.shards[1]) {
		s.remove(r.Tag)
	}
	job.Require(0.42, job.Epochs("a", 2*evictabletest.Room, 3)[1:]...)
	s.usage.Limit /= 2
	job.Require(0.21, job.Epochs("a", 2*evictabletest.Room, 3)[1:]...)
}

func TestPolicyFitsTheNewestOfAnySize(t *testing.T) {
	const limit = 1 << 16
	rng := rand.New(rand.NewPCG(1, 1))
	s := newSimulation(t, limit)
	for range 3000 {
		s.Put([]evictabletest.Key{{Index: rng.IntN(100), Size: 1 + rng.Int64N(limit>>rng.IntN(12))}})
		s.Get([]evictabletest.Key{{Index: rng.IntN(100)}})
	}
}

func TestPolicyCountsEvictedKeysThatAreRequestedAgain(t *testing.T) {
	for _, late := range []int{0, evictabletest.Room} {
		job, s := newSimulatedJob(t, evictabletest.Room)
		s.late = late
		job.Epochs("read once", 3*evictabletest.Room, 1)
		job.Epochs("a", 2*evictabletest.Room, 1)
		require.Zero(t, s.policy.TakeRequestedAgain())
		misses := 2 * evictabletest.Room * (1 - job.Epochs("a", 2*evictabletest.Room, 1)[0])
		require.InDelta(t, misses, s.policy.TakeRequestedAgain(), 0.5, "each miss and its put count once")
	}
	job, s := newSimulatedJob(t, evictabletest.Room)
	job.ReadBehindWriter("never put again", 2*evictabletest.Room, evictabletest.Room)
	require.EqualValues(t, evictabletest.Room, s.policy.TakeRequestedAgain())
}

func TestPolicyNeverChoosesASparedRecord(t *testing.T) {
	const records, size = 100, 1000
	var written []Record
	for i := range uint64(records) {
		r := &kvdv1.EvictableRecord{Version: i + 1, ChargedBytes: size}
		written = append(written, Record{r, layout.HashKey(0, []byte{byte(i)}).Tag(1)})
	}
	isOdd := func(r Record) bool { return r.GetVersion()%2 == 1 }
	u := Usage{Keys: records, Bytes: records * size, Limit: records * size / 2, Spared: isOdd}
	p := New(ampleMemory)
	p.BeginRound(u, written, nil)
	victims := p.Choose(nil)
	require.NotEmpty(t, victims)
	require.False(t, slices.ContainsFunc(victims, isOdd))
}

func simulatedTag(key evictabletest.Key) layout.KeyTag {
	hash := layout.HashKey(1, key.Bytes())
	return hash.Tag(hash.Shard(simulatedShards))
}

func mean(values []float64) (m float64) {
	for _, v := range values {
		m += v / float64(len(values))
	}
	return m
}
