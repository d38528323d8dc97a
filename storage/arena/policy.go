package arena

import "math/bits"

// The admission policy measures time on Arena.accesses, which counts reads and writes. DESIGN.md
// explains the rules that use these constants.
const (
	// coldGaps sets when an object is cold (unlikely to be read again): after it has been idle for
	// this many times the mean gap between reads of a key. If a dataset is read in shuffled epochs,
	// no object is idle for more than two mean gaps. The third gap is a margin for late read
	// reports and estimation error.
	coldGaps = 3
	// frequencyLead is how many more recent reads a key that is not in memory must have than the
	// object it would evict, unless that object is cold. It is above two because, in shuffled
	// epochs, the read counts of equally popular keys differ by up to two.
	frequencyLead = 3
	// maxIdle is the idle time, counted in arena accesses, after which any object is considered
	// cold and may be evicted.
	maxIdle = 1 << 30

	gapSlots   = 4096
	gapSamples = 64 // number of samples in the moving average

	sketchRows        = 4
	countersPerObject = 32
	minCounters       = 1 << 12
	maxCounters       = 1 << 23
	maxCount          = 15
)

// history records the recent accesses of a namespace that has run out of memory. Keys are
// identified by the high 32 bits of KeyHash.Hi.
type history struct {
	gaps   gapEstimator
	counts sketch
}

// coldAfter returns the idle time after which an object is cold, meaning that any key that a read
// did not find in memory may replace it. The second result is false until some key has been
// accessed twice.
func (h *history) coldAfter() (idle uint32, known bool) {
	if h == nil || h.gaps.samples == 0 {
		return maxIdle, false
	}
	return uint32(min(coldGaps*h.gaps.mean, maxIdle)), true
}

// gapEstimator estimates the mean time between a miss and the previous access to the same key.
//
// It tracks a sample of the keys in a small hash table. Each slot keeps its key until a certain
// number of other keys have hashed to it. That number ranges from 1 to 2^15, depending on the slot,
// so the table observes both short and long gaps.
type gapEstimator struct {
	slots   [gapSlots]gapSlot
	mean    float64
	samples int
}

type gapSlot struct {
	key, accessed uint32
	remaining     uint32 // hash collisions left before another key takes over the slot
}

// observe records an access to a key. If the access is a miss and the key is being tracked, the
// time since its previous access is added to the mean.
func (g *gapEstimator) observe(key, now uint32, miss bool) {
	s := &g.slots[key%gapSlots]
	switch {
	case s.key != key && s.remaining > 0:
		s.remaining--
		return
	case s.key == key && miss:
		g.samples = min(g.samples+1, gapSamples)
		g.mean += (float64(now-s.accessed) - g.mean) / float64(g.samples)
	}
	*s = gapSlot{key: key, accessed: now, remaining: 1<<(key%16) - 1}
}

// forget stops tracking a key that was found in memory.
func (g *gapEstimator) forget(key uint32) {
	if s := &g.slots[key%gapSlots]; s.key == key {
		*s = gapSlot{}
	}
}

// sketch estimates how often keys were read recently. It is a count-min sketch with conservative
// updates and periodic halving, as in Einziger et al., "TinyLFU: A Highly Efficient Cache Admission
// Policy".
type sketch struct {
	counters []uint8 // the length is a power of two
	added    int     // reads counted since the counters were last halved
}

// reserve sizes the sketch for the given number of resident objects. If the sketch has to grow, its
// counts are lost.
func (s *sketch) reserve(objects uint64) {
	want := min(max(objects*countersPerObject, minCounters), maxCounters)
	if size := 1 << bits.Len64(want-1); size > len(s.counters) {
		*s = sketch{counters: make([]uint8, size)}
	}
}

func (s *sketch) countersOf(key uint32) (c [sketchRows]*uint8) {
	h := splitMix(uint64(key))
	for i := range c {
		c[i] = &s.counters[(h+uint64(i)*(h>>32|1))&uint64(len(s.counters)-1)]
	}
	return c
}

func (s *sketch) count(key uint32) uint8 {
	c := s.countersOf(key)
	return min(*c[0], *c[1], *c[2], *c[3])
}

func (s *sketch) add(key uint32) {
	if count := s.count(key); count < maxCount {
		for _, c := range s.countersOf(key) {
			*c = max(*c, count+1)
		}
	}
	s.added++
	if s.added >= len(s.counters)/4 {
		s.added = 0
		for i := range s.counters {
			s.counters[i] /= 2
		}
	}
}
