package policy

import (
	"math"

	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/storage/layout"
)

// A duel simulates two caches of the namespace's size, to find out which values the policy should
// consider cold. One is LRU. The other is a fixed subset, which replaces only values that have been
// idle for much longer than its misses take to come back. A saturating counter shows which of them
// has had more hits lately, as in Qureshi et al., "Adaptive Insertion Policies for High Performance
// Caching" (ISCA 2007).
//
// In a large namespace, the simulations see only the keys with certain hashes, and have as much
// less room, as in Waldspurger et al., "Cache Modeling and Optimization using Miniature
// Simulations" (USENIX ATC 2017). Their memory therefore does not depend on the size of the
// namespace.

const (
	// The share of the keys that is simulated is halved or doubled so that it includes between
	// minSimulated and maxSimulated of the namespace's records.
	minSimulated = 1 << 10
	maxSimulated = 1 << 12
	// maxEntries limits a list of a simulated cache, which does not learn of deletes.
	maxEntries = 2 * maxSimulated
	// historyKeys is the number of simulated keys that are remembered, including evicted ones.
	historyKeys = 32 * maxSimulated

	// Under LRU, the values in the least recently used 1/coldShare of the room are cold. With
	// fewer, most samples would have none.
	coldShare = 8
	// In a fixed subset, a value is cold after it has been idle for coldGaps times the mean reuse
	// gap. In shuffled epochs, that gap is one epoch, and no value is idle for more than two. The
	// rest allows for late reports and for the error of the mean.
	coldGaps = 2.5
	// gapSamples is the number of samples in the moving average of the reuse gap.
	gapSamples = 64
)

// A cutoff separates the cold values from those that are in use.
type cutoff struct {
	// lastUse is the latest use, in puts, that a cold value can have had.
	lastUse int64
	// writtenUnixMs is the time after which records are too new to be worth sampling.
	writtenUnixMs int64
	// anyCold is true if the winning simulation holds cold values.
	anyCold bool
}

// A simulatedValue is a key with its size and the moment of its last use.
type simulatedValue = lruEntry[moment]

// An lruCache simulates LRU.
type lruCache struct{ values lruList[moment] }

func (c *lruCache) put(v simulatedValue, room int64) {
	c.values.insert(v, v.value.before)
	for c.values.bytes > room || c.values.len() > maxEntries {
		c.values.remove(c.values.oldest().tag)
	}
}

func (c *lruCache) cutoff(now moment, room int64) cutoff {
	last := now
	remaining := c.values.bytes
	for v := range c.values.all() {
		last = v.value
		remaining -= v.size
		if remaining <= room-room/coldShare {
			break
		}
	}
	return cutoff{lastUse: last.puts, writtenUnixMs: last.unixMs, anyCold: true}
}

// A fixedCache simulates a cache that keeps a fixed subset of the values that are in use.
type fixedCache struct {
	probation, main lruList[moment]
	// gap is the mean number of puts between a miss and the previous use of its key. Only gets that
	// have also missed in the namespace count. Hits would not do, because a few popular keys would
	// make all others look idle.
	gap     float64
	samples int
}

func (c *fixedCache) contains(tag layout.KeyTag) bool {
	return c.main.contains(tag) || c.probation.contains(tag)
}

func (c *fixedCache) noteGap(puts int64) {
	c.samples = min(c.samples+1, gapSamples)
	c.gap += (float64(puts) - c.gap) / float64(c.samples)
}

func (c *fixedCache) cutoff(now moment) cutoff {
	lastUse := now.puts - int64(coldGaps*c.gap) - 1
	oldest := c.main.oldest().value
	return cutoff{lastUse: lastUse, writtenUnixMs: oldest.unixMs, anyCold: c.main.len() > 0 && oldest.puts <= lastUse}
}

// put stores a value in a cache of room bytes, whose probation holds at most probationKeys.
func (c *fixedCache) put(v simulatedValue, room int64, probationKeys int) {
	if c.main.contains(v.tag) {
		c.main.insert(v, v.value.before)
	} else {
		c.probation.insert(v, v.value.before)
	}
	share := room / probationShare
	for c.probation.len() > 1 && (c.probation.bytes > share || c.probation.len() > probationKeys) {
		candidate := c.probation.oldest()
		c.probation.remove(candidate.tag)
		mainRoom := room - max(share, c.probation.bytes)
		for c.main.bytes+candidate.size > mainRoom && c.cutoff(v.value).anyCold {
			c.main.remove(c.main.oldest().tag)
		}
		if c.main.bytes+candidate.size <= mainRoom {
			c.main.insert(candidate, candidate.value.before)
		}
	}
	for c.main.bytes > max(room-c.probation.bytes, 0) || c.main.len() > maxEntries {
		c.main.remove(c.main.oldest().tag)
	}
}

// A keyHistory is what a duel remembers of a key.
type keyHistory struct {
	lastUse      int64 // in puts
	lastEviction int64 // in puts
	size         int64
	version      uint64 // of the latest put
	state        keyState
}

// A keyState describes a key in the namespace itself, as opposed to the simulations.
type keyState uint8

const (
	stored  keyState = iota // as far as the evictor knows
	evicted                 // and not requested since
	missed                  // and not put since
)

// A duel is not safe for concurrent use.
type duel struct {
	lru   lruCache
	fixed fixedCache
	// lead is the number of hits by which the fixed subset is ahead. It is negative if LRU is.
	lead int

	shift    int   // one key in 1<<shift is simulated
	room     int64 // of each simulated cache, in bytes
	meanSize int64 // stands in for the size of a value whose put the evictor has not seen
	history  *gencache.Cache[layout.KeyTag, keyHistory]

	// requestedAgain estimates the number of evicted keys that were missed or put again.
	requestedAgain int
}

// newDuel gives the fixed subset the lead, which costs nothing: the subset evicts like LRU until an
// evicted key is requested again. Otherwise a job would spend its second epoch on showing that LRU
// is worse.
func newDuel() *duel {
	return &duel{lead: maxSimulated, history: gencache.New[layout.KeyTag, keyHistory](historyKeys, nil)}
}

// resize adapts the simulations to the namespace's usage and limit.
func (d *duel) resize(u Usage) {
	before := d.shift
	for u.Keys>>d.shift > maxSimulated {
		d.shift++
	}
	for d.shift > 0 && u.Keys>>d.shift < minSimulated {
		d.shift--
	}
	d.room = max(u.Limit, 0) >> d.shift
	d.meanSize = u.Bytes / max(u.Keys, 1)
	if d.shift <= before {
		return
	}
	for _, values := range []*lruList[moment]{&d.lru.values, &d.fixed.probation, &d.fixed.main} {
		for v := range values.all() {
			if !d.simulates(v.tag) {
				values.remove(v.tag)
			}
		}
	}
}

func (d *duel) simulates(tag layout.KeyTag) bool {
	hash := uint64(tag >> 32)
	return hash%(1<<d.shift) == 0
}

// cutoff returns the cutoff of the simulation that is ahead. A value that LRU would keep is never
// cold.
func (d *duel) cutoff(now moment) cutoff {
	lru := d.lru.cutoff(now, d.room)
	if fixed := d.fixed.cutoff(now); d.lead > 0 && fixed.lastUse < lru.lastUse {
		return fixed
	}
	return lru
}

func (d *duel) noteHit(tag layout.KeyTag, at moment) {
	if !d.simulates(tag) {
		return
	}
	h, known := d.history.Get(tag)
	switch {
	case !known:
		h.size = d.meanSize
	case at.puts < h.lastUse || at.puts <= h.lastEviction:
		return // The report is so late that the simulations no longer show what they held at the time.
	default:
		d.score(tag)
	}
	// If a simulated cache has missed, the job would have put the value there.
	d.put(tag, h, at)
}

// noteMiss counts a miss unless it has been counted already. For example, a job misses a key and
// puts it, and the value is evicted before the report of the miss arrives. The put has then stood
// in for the miss, whose applied index is below the put's version.
func (d *duel) noteMiss(tag layout.KeyTag, appliedIndex uint64, at moment) {
	if !d.simulates(tag) {
		return
	}
	h, _ := d.history.Get(tag)
	if h.state != evicted || appliedIndex < h.version {
		return
	}
	d.countMiss(tag, h, at)
	h.state = missed
	d.history.Put(tag, h)
}

func (d *duel) noteWrite(r Record, now moment) {
	if !d.simulates(r.Tag) {
		return
	}
	if h, _ := d.history.Get(r.Tag); h.state == evicted {
		d.countMiss(r.Tag, h, now) // The report of the miss is late or lost.
	}
	d.put(r.Tag, keyHistory{size: r.GetChargedBytes(), version: r.GetVersion(), state: stored}, now)
}

func (d *duel) noteEviction(r Record, now moment) {
	if !d.simulates(r.Tag) {
		return
	}
	h, _ := d.history.Get(r.Tag)
	h.size = r.GetChargedBytes()
	h.version = r.GetVersion()
	h.lastEviction = now.puts
	h.state = evicted
	d.history.Put(r.Tag, h)
}

func (d *duel) countMiss(tag layout.KeyTag, h keyHistory, at moment) {
	d.requestedAgain += 1 << d.shift
	d.score(tag)
	if !d.fixed.contains(tag) {
		d.fixed.noteGap(at.puts - h.lastUse)
	}
}

// score compares how the simulated caches answer a get.
func (d *duel) score(tag layout.KeyTag) {
	if d.lru.values.contains(tag) {
		d.lead--
	}
	if d.fixed.contains(tag) {
		d.lead++
	}
	// Early in an epoch both caches hit equally often, and the lead is a random walk. The bound is
	// beyond the reach of that walk, but small enough to follow a new workload within an epoch.
	bound := 2 * int(math.Sqrt(float64(d.lru.values.len()+1)))
	d.lead = min(max(d.lead, -bound), bound)
}

// put records a use of a key, and stores its value in both simulated caches.
func (d *duel) put(tag layout.KeyTag, h keyHistory, at moment) {
	h.lastUse = at.puts
	d.history.Put(tag, h)
	if h.size > d.room {
		return // Scaling the room down does not make a value smaller.
	}
	v := simulatedValue{tag: tag, size: h.size, value: at}
	d.lru.put(v, d.room)
	d.fixed.put(v, d.room, min(maxProbation>>d.shift, maxEntries))
}
