package policy

import (
	"cmp"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// Probation has 1/probationShare of the limit, but at most maxProbation values.
	probationShare = 20
	maxProbation   = 1 << 14
	// A round frees up to 1/HeadroomShare of the limit beyond the excess, so that most puts need
	// none.
	HeadroomShare = 50
	// maxSearched is the number of records that are sampled in vain before step 1 is given up.
	maxSearched = 1 << 12
	// lastUseBytes is about the memory that an entry of Policy.lastUse takes.
	lastUseBytes = 40
)

// A Record is a candidate for eviction.
type Record struct {
	*kvdv1.EvictableRecord
	Tag layout.KeyTag
}

// Usage describes a namespace at the start of a round.
type Usage struct {
	Keys, Bytes, Limit int64
	// Spared, if it is set, selects the records whose eviction would not help to meet the limit.
	Spared func(Record) bool
}

func (u Usage) spares(r Record) bool { return u.Spared != nil && u.Spared(r) }

// target returns the size down to which a round evicts.
func (u Usage) target() int64 { return u.Limit - u.Limit/HeadroomShare }

// A Policy chooses the values to evict from one namespace. Records may disappear without its
// knowledge. It is not safe for concurrent use.
type Policy struct {
	clock     clock
	duel      *duel
	lastUse   *gencache.Cache[layout.KeyTag, int64] // in puts
	probation lruList[Record]
	newest    Record
	// searched counts the records in the latest samples if those had no cold one.
	searched int64

	// These fields describe the current round.
	usage   Usage // less the victims so far
	cutoff  cutoff
	victims map[layout.KeyTag]bool
}

// New returns a policy that takes about the given memory for the last uses of values. All
// else that it holds has a constant bound.
func New(memoryBytes int) *Policy {
	return &Policy{duel: newDuel(), lastUse: gencache.New[layout.KeyTag, int64](memoryBytes/lastUseBytes, nil)}
}

// TakeRequestedAgain returns how many evicted keys have been missed or put again since the last
// call. The number is an estimate if the namespace has more than maxSimulated keys.
func (p *Policy) TakeRequestedAgain() int {
	keys := p.duel.requestedAgain
	p.duel.requestedAgain = 0
	return keys
}

// NoteReads takes note of reads that have arrived outside of a round.
func (p *Policy) NoteReads(reads []*kvdv1.KeyRead) {
	for _, read := range reads {
		p.noteRead(read, p.clock.now)
	}
}

func (p *Policy) noteRead(read *kvdv1.KeyRead, arrival moment) {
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

func (p *Policy) noteWrite(r Record) {
	p.clock.advance(r)
	p.newest = r
	p.lastUse.Put(r.Tag, p.clock.now.puts)
	p.probation.put(lruEntry[Record]{tag: r.Tag, size: r.GetChargedBytes(), value: r})
	p.duel.noteWrite(r, p.clock.now)
}

// BeginRound takes note of the namespace's usage, of its new records, oldest first, and of the reads
// that have arrived with them.
func (p *Policy) BeginRound(u Usage, written []Record, reads []*kvdv1.KeyRead) {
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

// Choose returns the records to evict in this round. It takes only one of the three steps, because
// the next sample may have better candidates than the following step. It modifies the sample.
func (p *Policy) Choose(sample []Record) []Record {
	u := p.usage
	if u.Bytes <= u.Limit {
		return nil
	}
	p.cutoff = p.duel.cutoff(p.clock.now)
	sample = slices.DeleteFunc(sample, u.spares)
	searched := p.searched + int64(len(sample))
	p.searched = 0

	candidates := slices.DeleteFunc(sample, p.isProtected)
	p.sortByLastUse(candidates)
	cold := slices.DeleteFunc(slices.Clone(candidates), func(r Record) bool { return !p.isCold(r) })
	if len(cold) > 0 {
		return p.evictFirst(cold)
	}
	if p.cutoff.anyCold && len(sample) > 0 && searched < min(u.Keys, maxSearched) {
		p.searched = searched
		return nil
	}
	if victims := p.evictOverflow(); len(victims) > 0 {
		return victims
	}
	olderHalf := candidates[:(len(candidates)+1)/2]
	return p.evictFirst(olderHalf)
}

// IsSearching reports whether Choose has returned no victims because it expects better ones in the
// next sample.
func (p *Policy) IsSearching() bool { return p.searched > 0 }

// NextSample returns the version at which a shard's next sample should begin, given the sample that
// the shard has contributed to the latest call of Choose, including the records that were spared.
func (p *Policy) NextSample(sample []Record) uint64 {
	for _, r := range sample {
		if p.isCold(r) && !p.victims[r.Tag] && !p.usage.spares(r) {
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

func (p *Policy) isProtected(r Record) bool {
	return r.Tag == p.newest.Tag && r.GetChargedBytes() <= p.usage.Limit
}

func (p *Policy) isCold(r Record) bool {
	if lastUse, known := p.lastUse.Get(r.Tag); known {
		return lastUse <= p.cutoff.lastUse
	}
	return p.cutoff.anyCold && r.GetWrittenUnixMs() <= p.cutoff.writtenUnixMs
}

// sortByLastUse puts the records whose last use is unknown first, in the order of their puts.
func (p *Policy) sortByLastUse(records []Record) {
	lastUse := make(map[layout.KeyTag]int64, len(records))
	for _, r := range records {
		lastUse[r.Tag], _ = p.lastUse.Get(r.Tag)
	}
	slices.SortFunc(records, func(a, b Record) int {
		return cmp.Or(cmp.Compare(lastUse[a.Tag], lastUse[b.Tag]), cmp.Compare(a.GetWrittenUnixMs(), b.GetWrittenUnixMs()))
	})
}

// overflow returns the next record to leave probation, if probation exceeds its share.
func (p *Policy) overflow() (Record, bool) {
	share := min(p.usage.Limit/probationShare, p.usage.Limit-p.newest.GetChargedBytes())
	if p.probation.bytes <= share && p.probation.len() <= maxProbation {
		return Record{}, false
	}
	for entry := range p.probation.all() {
		if entry.tag != p.newest.Tag {
			return entry.value, true
		}
	}
	return Record{}, false
}

// promote ends the probation of the overflow, for as long as the rest of the namespace has room.
// It also does so to bound the policy's memory if the puts are far ahead of the rounds.
func (p *Policy) promote() {
	room := p.usage.target() - max(p.usage.Limit/probationShare, p.newest.GetChargedBytes())
	for r, ok := p.overflow(); ok; r, ok = p.overflow() {
		promoted := p.usage.Bytes - p.probation.bytes
		if promoted+r.GetChargedBytes() > room && p.probation.len() <= 2*maxProbation {
			return
		}
		p.probation.remove(r.Tag)
	}
}

func (p *Policy) evictOverflow() (victims []Record) {
	for r, ok := p.overflow(); ok && p.needsRoomOf(r); r, ok = p.overflow() {
		if p.usage.spares(r) {
			p.probation.remove(r.Tag)
			continue
		}
		p.evict(r)
		victims = append(victims, r)
	}
	return victims
}

// evictFirst evicts as many of the candidates as are needed, in their order.
func (p *Policy) evictFirst(candidates []Record) []Record {
	n := 0
	for ; n < len(candidates) && p.needsRoomOf(candidates[n]); n++ {
		p.evict(candidates[n])
	}
	return candidates[:n]
}

// needsRoomOf reports whether there is an excess, or the record fits in the headroom.
func (p *Policy) needsRoomOf(r Record) bool {
	return p.usage.Bytes > p.usage.Limit || p.usage.Bytes-r.GetChargedBytes() >= p.usage.target()
}

func (p *Policy) evict(r Record) {
	p.victims[r.Tag] = true
	p.usage.Bytes -= r.GetChargedBytes()
	p.probation.remove(r.Tag)
	p.lastUse.Delete(r.Tag)
	p.duel.noteEviction(r, p.clock.now)
}
