package evictable

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	simulatedShards = 3
	simulatedNodes  = 3
	ampleMemory     = 1 << 30
)

// A simulation applies a policy to the shards of a namespace, as an evictor does. It implements
// Cache.
type simulation struct {
	t      *testing.T
	policy *policy
	usage  usage
	// late is the number of gets between the reports of each node. The nodes take turns.
	late int

	stored  map[layout.KeyTag]record
	shards  [simulatedShards + 1][]record // by version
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
		policy: newPolicy(ampleMemory),
		usage:  usage{limit: limit},
		stored: map[layout.KeyTag]record{},
	}
}

func (s *simulation) has(tag layout.KeyTag) bool {
	_, ok := s.stored[tag]
	return ok
}

func (s *simulation) Get(keys []Key) (missing []Key) {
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
		s.policy.noteReads(reports)
		s.reports[node] = nil
	}
}

// Put gives the records of a batch one version. The policy learns of them shard by shard, because
// each shard commits its part of a batch separately.
func (s *simulation) Put(keys []Key) {
	s.version++
	var written []record
	for _, key := range keys {
		stored := &kvdv1.EvictableRecord{Version: s.version, WrittenUnixMs: int64(s.version), ChargedBytes: key.Size}
		r := record{stored, simulatedTag(key)}
		s.remove(r.tag)
		s.stored[r.tag] = r
		s.shards[r.tag.Shard()] = append(s.shards[r.tag.Shard()], r)
		s.usage.keys++
		s.usage.bytes += key.Size
		written = append(written, r)
	}
	slices.SortStableFunc(written, func(a, b record) int { return cmp.Compare(a.tag.Shard(), b.tag.Shard()) })
	for again := s.runRound(written); again; {
		again = s.runRound(nil)
	}
	if s.usage.bytes > s.usage.limit || (len(written) > 0 && !s.has(written[len(written)-1].tag)) {
		s.t.Fatalf("the usage is %+v, and the newest value must be stored", s.usage)
	}
}

func (s *simulation) runRound(written []record) (again bool) {
	s.policy.beginRound(s.usage, written, s.sampledReads)
	s.sampledReads = nil
	if s.usage.bytes <= s.usage.limit {
		return false
	}
	var samples [simulatedShards + 1][]record
	for shard, records := range s.shards {
		start := firstFrom(records, s.cursors[shard])
		for i := range min(len(records), sampleSize) {
			samples[shard] = append(samples[shard], records[(start+i)%len(records)])
		}
	}
	victims := s.policy.choose(slices.Concat(samples[:]...))
	for shard, sample := range samples {
		s.cursors[shard] = s.policy.nextSample(sample)
	}
	for _, r := range victims {
		s.remove(r.tag)
	}
	return len(victims) > 0 || s.policy.isSearching()
}

func firstFrom(records []record, version uint64) int {
	compare := func(r record, v uint64) int { return cmp.Compare(r.GetVersion(), v) }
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
	s.usage.keys--
	s.usage.bytes -= r.GetChargedBytes()
}

// newSimulatedJob returns a job on a simulation with room for some values of the mean size.
func newSimulatedJob(t *testing.T, room int) (*Job, *simulation) {
	s := newSimulation(t, int64(room)*MeanSize)
	rng := rand.New(rand.NewPCG(uint64(testutil.Seed(t)), 0))
	return &Job{T: t, Cache: s, Rand: rng, Room: room, Batch: 1, Sizes: EqualSizes}, s
}

func TestPolicyOnWorkloads(t *testing.T) {
	for _, c := range []struct {
		name        string
		batch, late int
		sizes       []int64
	}{
		{name: "prompt reports", batch: 1, sizes: EqualSizes},
		{name: "late reports", batch: 1, late: Room / 2, sizes: EqualSizes},
		{name: "mixed sizes", batch: 1, late: Room / 10, sizes: MixedSizes},
		{name: "batches", batch: 100, late: Room / 4, sizes: EqualSizes},
	} {
		for _, w := range Workloads {
			t.Run(c.name+"/"+w.Name, func(t *testing.T) {
				job, s := newSimulatedJob(t, Room)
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
	const room = 30 * Room
	for name, memory := range map[string]int{"ample memory": ampleMemory, "little memory": room / 30 * lastUseBytes} {
		for _, w := range Workloads {
			if w.NeedsLastUses && memory != ampleMemory {
				continue
			}
			t.Run(name+"/"+w.Name, func(t *testing.T) {
				job, s := newSimulatedJob(t, room)
				job.Batch = 32
				s.policy = newPolicy(memory)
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
	for _, keys := range []int{Room * 5 / 4, 4 * Room, 8 * Room} {
		job, _ := newSimulatedJob(t, Room)
		job.Require(0.88*Room/float64(keys), job.Epochs("a", keys, 5)[2:]...)
	}
}

func TestLateReadsDoNotOutrankNewValues(t *testing.T) {
	job, s := newSimulatedJob(t, Room)
	job.Epochs("a", Room, 1)
	s.late = 100 * Room
	job.Epochs("a", Room, 1)
	s.late = 0 // The reads of the last epoch are reported with the next get, after a hundred puts.
	job.Require(1, job.ReadBehindWriter("b", Room/10, Room))
}

// A read in one shard must not outrank the parts of a later batch that other shards have committed
// first.
func TestLateReadsDoNotOutrankANewBatch(t *testing.T) {
	job, s := newSimulatedJob(t, Room)
	job.Batch = Room / 5
	job.Epochs("a", Room, 1)
	s.late = 100 * Room
	job.Epochs("a", Room, 1)
	batch := job.keys("b", job.Rand.Perm(job.Batch))
	s.Put(batch)

	s.late = 0 // The reads of the last epoch are reported with the next get.
	job.Epochs("c", Room*3/5, 1)
	require.Empty(t, s.Get(batch), "the values of dataset a are older, and some of them are left")
}

// The first part of a batch makes the evictor begin a round, in which it learns of earlier reads in
// the shards that have yet to commit their parts.
func TestReadsDoNotOutrankAPartlyCommittedBatch(t *testing.T) {
	job, s := newSimulatedJob(t, Room)
	job.Epochs("a", Room, 1)
	s.late = 100 * Room
	job.Epochs("a", Room, 1)
	s.sampledReads = slices.Concat(s.reports[:]...)
	clear(s.reports[:])
	batch := job.keys("b", job.Rand.Perm(Room/5))
	firstPart := slices.DeleteFunc(batch, func(k Key) bool { return simulatedTag(k).Shard() != 1 })
	s.Put(firstPart)

	job.Epochs("c", Room*3/5, 1)
	require.Empty(t, s.Get(firstPart), "the values of dataset a are older, and some of them are left")
}

// The first values miss, until LRU has taken the lead.
func TestPolicyServesAReaderAfterEpochs(t *testing.T) {
	for _, lag := range []int{100, 400} {
		job, _ := newSimulatedJob(t, Room)
		job.Epochs("a", 2*Room, 4)
		job.Require(0.8, job.ReadBehindWriter("b", lag, 3*Room))
		job.Require(0.99, job.ReadBehindWriter("c", lag, 3*Room))
	}
}

// The popular values are the oldest records, so the samples must get past them.
func TestPolicySamplesPastPopularValues(t *testing.T) {
	const popular, lag = Room / 2, 100
	job, _ := newSimulatedJob(t, Room)
	job.Epochs("popular", popular, 1)
	for step := range 20 {
		require.InDelta(t, 1, job.ReadBehindWriter(fmt.Sprint(step), lag, lag), 0)
		require.InDelta(t, 1, job.Epochs("popular", popular, 1)[0], 0)
	}
}

func TestNewEvictorTakesOverAFullNamespace(t *testing.T) {
	job, s := newSimulatedJob(t, Room)
	job.Epochs("a", 2*Room, 3)
	s.policy = newPolicy(ampleMemory)
	hits := job.Epochs("a", 2*Room, 5)
	job.Require(0.2, hits[:2]...) // Most seeds give over 40%, and a few just over 30%. LRU has 15%.
	job.Require(0.42, hits[2:]...)

	s.policy = newPolicy(ampleMemory)
	job.Require(0.9, job.Epochs("b", Room*9/10, 2)[1])
}

func TestPolicyToleratesDeletesAndALowerLimit(t *testing.T) {
	job, s := newSimulatedJob(t, Room)
	job.Epochs("a", 2*Room, 3)
	for _, r := range slices.Clone(s.shards[1]) {
		s.remove(r.tag)
	}
	job.Require(0.42, job.Epochs("a", 2*Room, 3)[1:]...)
	s.usage.limit /= 2
	job.Require(0.21, job.Epochs("a", 2*Room, 3)[1:]...)
}

func TestPolicyFitsTheNewestOfAnySize(t *testing.T) {
	const limit = 1 << 16
	rng := rand.New(rand.NewPCG(1, 1))
	s := newSimulation(t, limit)
	for range 3000 {
		s.Put([]Key{{Index: rng.IntN(100), Size: 1 + rng.Int64N(limit>>rng.IntN(12))}})
		s.Get([]Key{{Index: rng.IntN(100)}})
	}
}

func TestPolicyCountsEvictedKeysThatAreRequestedAgain(t *testing.T) {
	for _, late := range []int{0, Room} {
		job, s := newSimulatedJob(t, Room)
		s.late = late
		job.Epochs("read once", 3*Room, 1)
		job.Epochs("a", 2*Room, 1)
		require.Zero(t, s.policy.takeRequestedAgain())
		misses := 2 * Room * (1 - job.Epochs("a", 2*Room, 1)[0])
		require.InDelta(t, misses, s.policy.takeRequestedAgain(), 0.5, "each miss and its put count once")
	}
	job, s := newSimulatedJob(t, Room)
	job.ReadBehindWriter("never put again", 2*Room, Room)
	require.EqualValues(t, Room, s.policy.takeRequestedAgain())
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

func TestPolicyNeverChoosesASparedRecord(t *testing.T) {
	const records, size = 100, 1000
	var written []record
	for i := range uint64(records) {
		r := &kvdv1.EvictableRecord{Version: i + 1, ChargedBytes: size}
		written = append(written, record{r, layout.HashKey(0, []byte{byte(i)}).Tag(1)})
	}
	isOdd := func(r record) bool { return r.GetVersion()%2 == 1 }
	u := usage{keys: records, bytes: records * size, limit: records * size / 2, spared: isOdd}
	p := newPolicy(ampleMemory)
	p.beginRound(u, written, nil)
	victims := p.choose(nil)
	require.NotEmpty(t, victims)
	require.False(t, slices.ContainsFunc(victims, isOdd))
}
