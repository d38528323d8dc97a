package evictable

import (
	"cmp"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

// The eviction policy
//
// LRU suits most workloads, but not a job that reads each value once per epoch. If the values do
// not all fit, LRU evicts most of them just before their turn, whereas any fixed subset hits with
// the share that fits. A fixed subset in turn fails a job that has moved on to other keys. The
// policy therefore simulates both, and the one with more hits lately says which values are cold
// (duel.go).
//
// A new value enters a small LRU queue, probation, so that a job can always read what it has just
// put. It moves on to the rest of the namespace once there is room. Values are evicted in this
// order:
//
//  1. Cold values, least recently used first. Under LRU there always are some.
//  2. The values by which probation exceeds its share. This is what keeps a subset fixed.
//  3. Any values, least recently used first, for example after the limit has been lowered.
//
// The newest value is never evicted, unless it exceeds the limit by itself.
//
// The policy has no list of all records. It finds candidates in samples, which move through each
// shard from the oldest record on, like the hand of CLOCK. It remembers the last use of as many
// values as its memory allows. Any other value is cold if it is old enough and the winning
// simulation has cold values. A namespace with a billion values thus follows FIFO in place of LRU.

const (
	// Probation has 1/probationShare of the limit, but at most maxProbation values.
	probationShare = 20
	maxProbation   = 1 << 14
	// A round frees up to 1/headroomShare of the limit beyond the excess, so that most puts need
	// none.
	headroomShare = 50
	// maxSearched is the number of records that are sampled in vain before step 1 is given up.
	maxSearched = 1 << 12
	// lastUseBytes is about the memory that an entry of policy.lastUse takes.
	lastUseBytes = 40
)

// A record is a candidate for eviction.
type record struct {
	*kvdv1.EvictableRecord
	tag layout.KeyTag
}

// usage describes a namespace at the start of a round.
type usage struct {
	keys, bytes, limit int64
	// spared, if it is set, selects the records whose eviction would not help to meet the limit.
	spared func(record) bool
}

func (u usage) spares(r record) bool { return u.spared != nil && u.spared(r) }

// target returns the size down to which a round evicts.
func (u usage) target() int64 { return u.limit - u.limit/headroomShare }

// A policy chooses the values to evict from one namespace. Records may disappear without its
// knowledge. It is not safe for concurrent use.
type policy struct {
	clock     clock
	duel      *duel
	lastUse   *gencache.Cache[layout.KeyTag, int64] // in puts
	probation lruList[record]
	newest    record
	// searched counts the records in the latest samples if those had no cold one.
	searched int64

	// These fields describe the current round.
	usage   usage // less the victims so far
	cutoff  cutoff
	victims map[layout.KeyTag]bool
}

// newPolicy returns a policy that takes about the given memory for the last uses of values. All
// else that it holds has a constant bound.
func newPolicy(memoryBytes int) *policy {
	return &policy{duel: newDuel(), lastUse: gencache.New[layout.KeyTag, int64](memoryBytes/lastUseBytes, nil)}
}

// takeRequestedAgain returns how many evicted keys have been missed or put again since the last
// call. The number is an estimate if the namespace has more than maxSimulated keys.
func (p *policy) takeRequestedAgain() int {
	keys := p.duel.requestedAgain
	p.duel.requestedAgain = 0
	return keys
}

// noteReads takes note of reads that have arrived outside of a round.
func (p *policy) noteReads(reads []*kvdv1.KeyRead) {
	for _, read := range reads {
		p.noteRead(read, p.clock.now)
	}
}

func (p *policy) noteRead(read *kvdv1.KeyRead, arrival moment) {
	tag := layout.KeyTag(read.GetTag())
	at := p.clock.at(tag.Shard(), read.GetAppliedIndex(), arrival)
	if at.puts == 0 {
		return // A new evictor's first round treats the existing records as new anyway.
	}
	if !read.GetFound() {
		p.duel.noteMiss(tag, read.GetAppliedIndex(), at)
		return
	}
	p.lastUse.PutUnless(tag, at.puts, func(known int64) bool { return known >= at.puts })
	p.probation.touch(tag)
	p.duel.noteHit(tag, at)
}

func (p *policy) noteWrite(r record) {
	p.clock.advance(r)
	p.newest = r
	p.lastUse.Put(r.tag, p.clock.now.puts)
	p.probation.put(lruEntry[record]{tag: r.tag, size: r.GetChargedBytes(), value: r})
	p.duel.noteWrite(r, p.clock.now)
}

// beginRound takes note of the namespace's usage, of its new records, oldest first, and of the reads
// that have arrived with them.
func (p *policy) beginRound(u usage, written []record, reads []*kvdv1.KeyRead) {
	arrival := p.clock.now
	p.usage = u
	p.victims = map[layout.KeyTag]bool{}
	p.duel.resize(u)
	for _, r := range written {
		p.noteWrite(r)
	}
	p.promote()
	for _, read := range reads {
		p.noteRead(read, arrival)
	}
}

// choose returns the records to evict in this round. It takes only one of the three steps, because
// the next sample may have better candidates than the following step. It modifies the sample.
func (p *policy) choose(sample []record) []record {
	u := p.usage
	if u.bytes <= u.limit {
		return nil
	}
	p.cutoff = p.duel.cutoff(p.clock.now)
	sample = slices.DeleteFunc(sample, u.spares)
	searched := p.searched + int64(len(sample))
	p.searched = 0

	candidates := slices.DeleteFunc(sample, p.isProtected)
	p.sortByLastUse(candidates)
	cold := slices.DeleteFunc(slices.Clone(candidates), func(r record) bool { return !p.isCold(r) })
	if len(cold) > 0 {
		return p.evictFirst(cold)
	}
	if p.cutoff.anyCold && len(sample) > 0 && searched < min(u.keys, maxSearched) {
		p.searched = searched
		return nil
	}
	if victims := p.evictOverflow(); len(victims) > 0 {
		return victims
	}
	olderHalf := candidates[:(len(candidates)+1)/2]
	return p.evictFirst(olderHalf)
}

// isSearching reports whether choose has returned no victims because it expects better ones in the
// next sample.
func (p *policy) isSearching() bool { return p.searched > 0 }

// nextSample returns the version at which a shard's next sample should begin, given the sample that
// the shard has contributed to the latest call of choose, including the records that were spared.
func (p *policy) nextSample(sample []record) uint64 {
	for _, r := range sample {
		if p.isCold(r) && !p.victims[r.tag] && !p.usage.spares(r) {
			return r.GetVersion()
		}
	}
	if len(sample) == 0 {
		return 0
	}
	last := sample[len(sample)-1]
	if last.GetWrittenUnixMs() > p.cutoff.writtenUnixMs {
		return 0
	}
	return last.GetVersion() + 1
}

func (p *policy) isProtected(r record) bool {
	return r.tag == p.newest.tag && r.GetChargedBytes() <= p.usage.limit
}

func (p *policy) isCold(r record) bool {
	if lastUse, known := p.lastUse.Get(r.tag); known {
		return lastUse <= p.cutoff.lastUse
	}
	return p.cutoff.anyCold && r.GetWrittenUnixMs() <= p.cutoff.writtenUnixMs
}

// sortByLastUse puts the records whose last use is unknown first, in the order of their puts.
func (p *policy) sortByLastUse(records []record) {
	lastUse := make(map[layout.KeyTag]int64, len(records))
	for _, r := range records {
		lastUse[r.tag], _ = p.lastUse.Get(r.tag)
	}
	slices.SortFunc(records, func(a, b record) int {
		return cmp.Or(cmp.Compare(lastUse[a.tag], lastUse[b.tag]), cmp.Compare(a.GetWrittenUnixMs(), b.GetWrittenUnixMs()))
	})
}

// overflow returns the next record to leave probation, if probation exceeds its share.
func (p *policy) overflow() (record, bool) {
	share := min(p.usage.limit/probationShare, p.usage.limit-p.newest.GetChargedBytes())
	if p.probation.bytes <= share && p.probation.len() <= maxProbation {
		return record{}, false
	}
	for entry := range p.probation.all() {
		if entry.tag != p.newest.tag {
			return entry.value, true
		}
	}
	return record{}, false
}

// promote ends the probation of the overflow, for as long as the rest of the namespace has room.
// It also does so to bound the policy's memory if the puts are far ahead of the rounds.
func (p *policy) promote() {
	room := p.usage.target() - max(p.usage.limit/probationShare, p.newest.GetChargedBytes())
	for r, ok := p.overflow(); ok; r, ok = p.overflow() {
		promoted := p.usage.bytes - p.probation.bytes
		if promoted+r.GetChargedBytes() > room && p.probation.len() <= 2*maxProbation {
			return
		}
		p.probation.remove(r.tag)
	}
}

func (p *policy) evictOverflow() (victims []record) {
	for r, ok := p.overflow(); ok && p.needsRoomOf(r); r, ok = p.overflow() {
		if p.usage.spares(r) {
			p.probation.remove(r.tag)
			continue
		}
		p.evict(r)
		victims = append(victims, r)
	}
	return victims
}

// evictFirst evicts as many of the candidates as are needed, in their order.
func (p *policy) evictFirst(candidates []record) []record {
	n := 0
	for ; n < len(candidates) && p.needsRoomOf(candidates[n]); n++ {
		p.evict(candidates[n])
	}
	return candidates[:n]
}

// needsRoomOf reports whether there is an excess, or the record fits in the headroom.
func (p *policy) needsRoomOf(r record) bool {
	return p.usage.bytes > p.usage.limit || p.usage.bytes-r.GetChargedBytes() >= p.usage.target()
}

func (p *policy) evict(r record) {
	p.victims[r.tag] = true
	p.usage.bytes -= r.GetChargedBytes()
	p.probation.remove(r.tag)
	p.lastUse.Delete(r.tag)
	p.duel.noteEviction(r, p.clock.now)
}
