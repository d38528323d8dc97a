package arena

import "math/bits"

// The admission policy measures time on Arena.accesses, which counts reads and writes. DESIGN.md
// explains the rules that use these constants.
const (
	// coldGaps is the idle time, in mean reuse gaps, after which an object is cold. In shuffled
	// epochs no object is idle for more than two. The third allows for late reports and for error
	// in the estimate.
	coldGaps = 3
	// frequencyLead is how many more recent reads a missed key needs to displace an object that is
	// not cold. In shuffled epochs, read counts differ by at most two.
	frequencyLead = 3
	// maxIdle is the idle time after which any object is cold.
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

// coldAfter returns the idle time after which an object is worth less than a typical missed key.
// known is false until some key has been accessed twice.
func (h *history) coldAfter() (idle uint32, known bool) {
	if h == nil || h.gaps.samples == 0 {
		return maxIdle, false
	}
	return uint32(min(coldGaps*h.gaps.mean, maxIdle)), true
}

// gapEstimator estimates the mean time between a miss and the previous access to the same key.
//
// It follows a sample of the keys. A slot keeps its key until between 1 and 2^15 other keys have
// hashed to it, depending on the slot, so that a small table observes both short and long gaps.
type gapEstimator struct {
	slots   [gapSlots]gapSlot
	mean    float64
	samples int
}

type gapSlot struct {
	key, accessed uint32
	remaining     uint32 // collisions until the key is replaced
}

// observe records an access to a key that may not stay in memory.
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

// forget frees the slot of a key that was found in memory.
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
	added    int     // since the last halving
}

// reserve sizes the sketch for the given number of resident objects. Growing it clears it.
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
	if s.added++; s.added >= len(s.counters)/4 {
		s.added = 0
		for i := range s.counters {
			s.counters[i] /= 2
		}
	}
}
