package evictable

import (
	"cmp"
	"container/list"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

// The eviction policy
//
// A job reads each value once per epoch. If they do not all fit, LRU evicts most just before their turn, whereas any
// fixed subset hits with the share that fits. But a cache that declined new values would break a job that puts one
// and then reads it. So, as in W-TinyLFU (Einziger et al., "TinyLFU: A Highly Efficient Cache Admission Policy"), a
// new value enters a small LRU queue, probation. It moves on to the rest, the main share, only if there is room.
// Values are evicted in this order:
//
//  1. Those in the main share that are cold, meaning not in use.
//  2. Those by which probation exceeds its share, except the newest value.
//  3. The least recently used in the main share.
//
// Time is the number of puts, so a job that pauses keeps its values. When an evicted key is put again, its idle time
// is a sample of the reuse gap, which for a training job is an epoch. A value is in use for a few such gaps after its
// last use. Values that nobody reads or puts again, such as those of past steps, are thus evicted oldest first.

const (
	// Probation has this part of the limit, but at most maxProbation values.
	probationShare = 20
	maxProbation   = 1 << 14
	// A round frees up to this part of the limit beyond the excess, so that most puts need none.
	headroomShare = 50

	// coldGaps is the number of reuse gaps after which a value is cold. In shuffled epochs, none is idle for more
	// than two. The third allows for late reports and for the error of the estimate.
	coldGaps = 3
	// A turnover is as many puts as the namespace has keys. A value that has been read is in use for at least
	// readTurnovers, and a gap counts for at most maxGapTurnovers.
	readTurnovers   = 4
	maxGapTurnovers = 16
	// gapSamples is the number of samples in the moving average of the gap.
	gapSamples = 64
)

// A record is a candidate for eviction.
type record struct {
	*kvdv1.EvictableRecord
	tag layout.KeyTag
}

// A history holds the latest uses of keys, including evicted ones, in all namespaces.
type history = gencache.Cache[historyKey, use]

type historyKey struct {
	namespace uint32
	tag       layout.KeyTag
}

// A use describes a key's past. That of an unknown key is zero.
type use struct {
	at                     int64
	written, read, evicted bool
}

func newHistory(bytes int) *history {
	const bytesPerKey = 48
	return gencache.New[historyKey, use](bytes/bytesPerKey, nil)
}

// usage describes a namespace at the start of a round.
type usage struct{ keys, bytes, limit int64 }

// target returns the size down to which a round evicts.
func (u usage) target() int64 { return u.limit - u.limit/headroomShare }

// A policy chooses the values to evict from one namespace. It is not safe for concurrent use.
type policy struct {
	namespace uint32
	history   *history
	usage     usage // less the victims so far
	now       int64
	gap       float64
	samples   int

	// probation holds records, least recently used first. They may have been deleted since.
	probation      list.List
	inProbation    map[layout.KeyTag]*list.Element
	probationBytes int64
	newest         record
}

func newPolicy(namespace uint32, h *history) *policy {
	return &policy{namespace: namespace, history: h, inProbation: map[layout.KeyTag]*list.Element{}}
}

func (p *policy) useOf(tag layout.KeyTag) use {
	u, _ := p.history.Get(historyKey{p.namespace, tag})
	return u
}

func (p *policy) setUse(tag layout.KeyTag, u use) { p.history.Put(historyKey{p.namespace, tag}, u) }

func (p *policy) noteRead(tag layout.KeyTag) {
	u := p.useOf(tag)
	if u.evicted {
		return // A late report must not shorten the key's gap.
	}
	p.setUse(tag, use{at: p.now, written: u.written, read: true})
	if e := p.inProbation[tag]; e != nil {
		p.probation.MoveToBack(e)
	}
}

func (p *policy) noteWrite(r record) {
	p.now++
	p.newest = r
	u := p.useOf(r.tag)
	if u.evicted {
		gap := min(p.now-u.at, maxGapTurnovers*p.usage.keys)
		p.samples = min(p.samples+1, gapSamples)
		p.gap += (float64(gap) - p.gap) / float64(p.samples)
	}
	p.setUse(r.tag, use{at: p.now, written: true, read: u.read})
	if inMain := u.written && p.inProbation[r.tag] == nil; inMain {
		return
	}
	p.endProbation(r.tag)
	p.inProbation[r.tag] = p.probation.PushBack(r)
	p.probationBytes += r.GetChargedBytes()
}

func (p *policy) endProbation(tag layout.KeyTag) {
	if e := p.inProbation[tag]; e != nil {
		p.probationBytes -= p.probation.Remove(e).(record).GetChargedBytes()
		delete(p.inProbation, tag)
	}
}

// overflow returns the next record to leave probation, if that exceeds its share.
func (p *policy) overflow() (record, bool) {
	share := min(p.usage.limit/probationShare, p.usage.limit-p.newest.GetChargedBytes())
	if p.probationBytes <= share && p.probation.Len() <= maxProbation {
		return record{}, false
	}
	for e := p.probation.Front(); e != nil; e = e.Next() {
		if r := e.Value.(record); r.tag != p.newest.tag {
			return r, true
		}
	}
	return record{}, false
}

// promote moves the overflow of probation to the main share, for as long as that has room.
func (p *policy) promote() {
	reserved := max(p.usage.limit/probationShare, p.newest.GetChargedBytes())
	for r, ok := p.overflow(); ok; r, ok = p.overflow() {
		main := p.usage.bytes - p.probationBytes
		if main+r.GetChargedBytes() > p.usage.target()-reserved && p.probation.Len() <= 2*maxProbation {
			return
		}
		p.endProbation(r.tag)
	}
}

// isProtected reports whether a sampled record is exempt from steps 1 and 3.
func (p *policy) isProtected(r record) bool {
	fits := r.GetChargedBytes() <= p.usage.limit // The limit may have been lowered.
	return fits && (r.tag == p.newest.tag || p.inProbation[r.tag] != nil)
}

// isCold reports whether a sampled record is a candidate for step 1.
func (p *policy) isCold(r record) bool {
	u := p.useOf(r.tag)
	inUseFor := int64(coldGaps * p.gap)
	if u.read {
		inUseFor = max(inUseFor, readTurnovers*p.usage.keys)
	}
	return !p.isProtected(r) && (u.evicted || p.now-u.at > inUseFor)
}

// choose takes note of the new records, oldest first, and returns the ones to evict. It takes only one of the three
// steps, because the next sample may have better candidates than the following step. It modifies the sample.
func (p *policy) choose(u usage, written, sample []record) (victims []record) {
	p.usage = u
	for _, r := range written {
		p.noteWrite(r)
	}
	p.promote()
	if u.bytes <= u.limit {
		return nil
	}
	sample = slices.DeleteFunc(sample, p.isProtected)
	lastUse := make(map[layout.KeyTag]int64, len(sample))
	for _, r := range sample {
		lastUse[r.tag] = p.useOf(r.tag).at
	}
	slices.SortFunc(sample, func(a, b record) int {
		return cmp.Or(cmp.Compare(lastUse[a.tag], lastUse[b.tag]), cmp.Compare(a.GetWrittenUnixMs(), b.GetWrittenUnixMs()))
	})
	cold := slices.DeleteFunc(slices.Clone(sample), func(r record) bool { return !p.isCold(r) })
	if len(cold) > 0 {
		return p.evictFirst(cold)
	}
	for r, ok := p.overflow(); ok && p.needsRoomOf(r); r, ok = p.overflow() {
		p.evict(r)
		victims = append(victims, r)
	}
	if len(victims) > 0 {
		return victims
	}
	return p.evictFirst(sample)
}

// evictFirst evicts as many candidates as are needed, but only from the better half.
func (p *policy) evictFirst(candidates []record) []record {
	n := 0
	for ; 2*n < len(candidates) && p.needsRoomOf(candidates[n]); n++ {
		p.evict(candidates[n])
	}
	return candidates[:n]
}

// needsRoomOf reports whether there is an excess, or the record fits in the headroom.
func (p *policy) needsRoomOf(r record) bool {
	return p.usage.bytes > p.usage.limit || p.usage.bytes-r.GetChargedBytes() >= p.usage.target()
}

func (p *policy) evict(r record) {
	p.endProbation(r.tag)
	p.setUse(r.tag, use{at: p.useOf(r.tag).at, evicted: true})
	p.usage.bytes -= r.GetChargedBytes()
}
