package verbs

import (
	"cmp"
	"slices"

	"github.com/kvd-io/kvd/rdma"
)

const (
	// stripeBytes is roughly the least work for which another rail is worth the cost of waking a
	// goroutine for it.
	stripeBytes = 256 << 10
	// cutAlign is the granularity at which a READ is cut, counted from its start. It keeps short
	// READs and the cache lines of aligned ones in one piece.
	cutAlign = 4096
)

// stripeCount returns the number of rails to spread a batch over. A fence orders READs only within
// a queue pair, so a batch that has one stays on one rail.
func stripeCount(w *work, rails int) int {
	// Round to the nearest count, because a chunk is just short of a power of two.
	n := min(int((w.bytes+stripeBytes/2)/stripeBytes), rails)
	if n < 2 || slices.ContainsFunc(w.reads, func(r rdma.Read) bool { return r.Fence }) {
		return 1
	}
	return n
}

// split divides the READs of w into at most n stripes of about equal size. The stripes of earlier
// posts are reused.
func (w *work) split(n int) {
	size := (w.bytes + int64(n) - 1) / int64(n)
	var stripe *work
	for i, read := range w.reads {
		for len(read.Dst) > 0 {
			if stripe == nil || stripe.bytes >= size {
				stripe = w.addStripe()
			}
			room := (size - stripe.bytes + cutAlign - 1) &^ (cutAlign - 1)
			length := min(int64(len(read.Dst)), room)
			stripe.reads = append(stripe.reads, rdma.Read{Region: read.Region, Offset: read.Offset, Dst: read.Dst[:length]})
			stripe.regions = append(stripe.regions, w.regions[i])
			stripe.bytes += length
			read.Offset += uint64(length)
			read.Dst = read.Dst[length:]
		}
	}
	w.pending.Store(int32(len(w.stripes)))
}

func (w *work) addStripe() *work {
	n := len(w.stripes)
	w.stripes = slices.Grow(w.stripes, 1)[:n+1]
	if w.stripes[n] == nil {
		w.stripes[n] = &work{parent: w}
	}
	s := w.stripes[n]
	s.reads = s.reads[:0]
	s.regions = s.regions[:0]
	s.bytes = 0
	s.err = nil
	s.finished.Store(false)
	return s
}

// postStripes routes each stripe like a batch of its own, including after the failure of a rail.
func (c *conn) postStripes(w *work) {
	for i, s := range w.stripes {
		s.rewind()
		r := c.route(s)
		// The waiter polls one rail at a time, starting with the first. Let completion events drive
		// the others meanwhile.
		if r != nil && i > 0 && r.poll.TryLock() {
			r.armPolled(true)
			r.poll.Unlock()
		}
	}
}

// finishStripe records the result of stripe s. If it was the last one, finishStripe also returns
// the result of the batch.
func (s *work) finishStripe(err error) (last bool, batchErr error) {
	clear(s.reads)
	s.err = err
	s.finished.Store(true)
	w := s.parent
	if w.pending.Add(-1) > 0 {
		return false, nil
	}
	for _, stripe := range w.stripes {
		batchErr = cmp.Or(batchErr, stripe.err)
	}
	return true, batchErr
}

// currentRail returns the rail that a waiter for the batch should poll.
func (w *work) currentRail() *rail {
	for _, s := range w.stripes {
		if !s.finished.Load() {
			return s.rail.Load()
		}
	}
	return w.rail.Load()
}
