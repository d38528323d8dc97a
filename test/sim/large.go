package sim

import "time"

const (
	// largeChunkSize is the chunk size in bytes when Options.Large is set. Values then have up to
	// three chunks.
	largeChunkSize = 8200
	// largeGrace is how long unreferenced chunks are kept. It is shorter than an operation's
	// timeout, so that garbage collection races with readers and writers.
	largeGrace = 41 * time.Millisecond
)

// sweep starts garbage-collecting chunks on a random node, unless it is already doing so.
func (s *sim) sweep() {
	if n, ok := pick(s, s.live()); ok {
		s.sweepOn(n)
	}
}

func (s *sim) sweepOn(n *node) {
	if n.boot.sweeping.Swap(true) {
		return
	}
	s.trace("node %d: sweep chunks", n.id)
	b := n.boot
	go func() {
		defer b.sweeping.Store(false)
		_ = b.core.Sweep(b.ctx) // errors are expected while faults are injected
	}()
}
