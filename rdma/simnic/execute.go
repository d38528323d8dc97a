package simnic

import (
	"fmt"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/rdma"
)

// maxPieces is the maximum number of pieces in a torn READ.
const maxPieces = 4

// progress tracks the execution of the current batch.
type progress struct {
	ordered bool // conn.order is set for this batch
	read    int  // position of the current READ in conn.order
	begun   bool
	pieces  [maxPieces]piece // pieces of the current READ
	planned int
	moved   int // number of pieces copied so far
}

// piece is a span of a READ, in bytes from its start.
type piece struct{ from, to int }

// executeLocked executes the oldest batch that has READs remaining, until that batch finishes or
// has to pause.
func (c *conn) executeLocked() {
	switch {
	case c.blockedLocked():
		c.stallLocked()
		return
	case c.t.holds > 0:
		c.held = true
		return
	}
	b := c.queue[c.executed].b
	if !c.at.ordered {
		c.order = c.f.orderLocked(c.order[:0], b.Reads)
		c.at.ordered = true
	}
	for c.at.read < len(b.Reads) {
		r := &b.Reads[c.order[c.at.read]]
		if !c.at.begun && !c.beginLocked(r) {
			return
		}
		for c.at.moved < c.at.planned {
			if err := c.moveLocked(r, c.at.pieces[c.at.moved]); err != nil {
				c.rejectLocked(err)
				return
			}
			c.at.moved++
			if c.at.moved < c.at.planned {
				c.f.scheduleLocked(&c.execute, c.f.drawLocked(c.f.cfg.Pause))
				return
			}
		}
		r.N = len(r.Dst)
		c.at.read++
		c.at.begun = false
		if c.at.read < len(b.Reads) {
			if gap := c.f.drawLocked(c.f.cfg.Gap); gap > 0 {
				c.f.scheduleLocked(&c.execute, gap)
				return
			}
		}
	}
	c.executedLocked()
}

// orderLocked returns the indexes of reads in a random order in which none crosses a fence. It
// appends them to order, which must be empty.
func (f *Fabric) orderLocked(order []int, reads []rdma.Read) []int {
	fence := 0 // position of the latest fence
	for i := range reads {
		order = append(order, i)
		if i == 0 || reads[i].Fence {
			fence = i
			continue
		}
		j := fence + f.mu.rnd.IntN(i-fence+1)
		order[i], order[j] = order[j], order[i]
	}
	return order
}

// beginLocked chooses the random faults for a READ. It returns false if a fault ended the
// connection.
func (c *conn) beginLocked(r *rdma.Read) bool {
	cfg := &c.f.cfg
	switch {
	case c.f.oneInLocked(cfg.LoseOneIn):
		c.loseLocked("random fault")
		return false
	case c.f.oneInLocked(cfg.RevokeOneIn):
		c.ep.endLocked()
		return false
	}
	c.at.begun, c.at.moved = true, 0
	c.at.pieces[0], c.at.planned = piece{0, len(r.Dst)}, 1
	if c.f.oneInLocked(cfg.TearOneIn) {
		c.tearLocked(r)
	}
	return true
}

// tearLocked splits a READ at word boundaries of the target's memory and shuffles the pieces.
func (c *conn) tearLocked(r *rdma.Read) {
	head := int(-r.Offset & 7) // bytes before the first word boundary
	cuts := (len(r.Dst) - head - 1) / 8
	if head > 0 {
		cuts++ // the READ can also be split at the first word boundary
	}
	if len(r.Dst) <= head || cuts <= 0 {
		return
	}
	rnd := c.f.mu.rnd
	p := c.at.pieces[:1]
	for range 1 + rnd.IntN(maxPieces-1) {
		at := head + 8*rnd.IntN(cuts)
		if head == 0 {
			at += 8
		}
		for i := range p { // split the piece that contains the chosen offset, if any
			if q := p[i]; q.from < at && at < q.to {
				p[i] = piece{q.from, at}
				p = append(p, piece{at, q.to})
				break
			}
		}
	}
	rnd.Shuffle(len(p), func(i, j int) { p[i], p[j] = p[j], p[i] })
	c.at.planned = len(p)
}

// moveLocked acts as the target's NIC: it checks the remote key and bounds and copies one piece.
func (c *conn) moveLocked(r *rdma.Read, p piece) error {
	key := c.keys[r.Region].key
	mem := c.t.snapshot[key]
	if reg := c.t.keys[key]; reg != nil && reg.d == c.ep.d {
		mem = reg.mem
	}
	if mem == nil {
		return fmt.Errorf("%w: the remote key of region %d is not registered in the domain", rdma.ErrAccess, r.Region)
	}
	size := uint64(len(mem))
	if n := uint64(len(r.Dst)); n > size || r.Offset > size-n {
		return fmt.Errorf("%w: %d bytes at offset %d do not fit region %d of size %d",
			rdma.ErrAccess, n, r.Offset, r.Region, size)
	}
	src := mem[r.Offset:]
	for from := p.from; from < p.to; {
		to := min(p.to, from+8-int((r.Offset+uint64(from))&7))
		rdma.CopyExposed(r.Dst[from:to], src[from:to])
		from = to
	}
	return nil
}

// rejectLocked handles a remote access error like a hardware queue pair: earlier batches succeed,
// the current one fails, and later ones are flushed as the connection ends.
func (c *conn) rejectLocked(refusal error) {
	for c.executed > 0 {
		c.popLocked(nil)
	}
	c.popLocked(refusal)
	c.finishLocked(fmt.Errorf("%w: the target refused a READ: %v", rdma.ErrConnLost, refusal))
}

// executedLocked schedules the current batch's completion and starts the next batch.
func (c *conn) executedLocked() {
	if !c.t.completesReadsLocked() {
		c.loseLocked("the target process has exited")
		return
	}
	now := c.f.cfg.Clock.Now()
	q := &c.queue[c.executed]
	q.arrives = now.Add(c.f.drawLocked(c.f.cfg.Return))
	c.at = progress{}
	c.executed++
	if c.executed == 1 {
		c.f.scheduleLocked(&c.deliver, q.arrives.Sub(now))
	}
	if c.executed < len(c.queue) {
		c.f.scheduleLocked(&c.execute, max(0, c.queue[c.executed].started.Sub(now)))
	}
}

// completesReadsLocked reports whether a READ of the target can succeed. None does once its process
// has exited, because its memory would show a leader that never learns of a newer term.
func (t *target) completesReadsLocked() bool {
	return !t.dead || chaos.Broken(chaos.FrozenMapping)
}

// deliverLocked completes the oldest executed batch. Completions arrive in order, so a late one
// delays those after it.
func (c *conn) deliverLocked() {
	if c.blockedLocked() {
		c.stallLocked()
		return
	}
	c.popLocked(nil)
	if c.executed > 0 {
		c.f.scheduleLocked(&c.deliver, max(0, c.queue[0].arrives.Sub(c.f.cfg.Clock.Now())))
	}
}

// popLocked removes the oldest batch from the queue and completes it with err.
func (c *conn) popLocked(err error) {
	b := c.queue[0].b
	c.f.mu.notified++
	n := copy(c.queue, c.queue[1:])
	c.queue[n] = request{}
	c.queue = c.queue[:n]
	c.executed = max(0, c.executed-1)
	b.Complete(err)
}
