package blob

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// # Slow holders
//
// A node with a degraded link answers every ping and fails no request, so only the writer notices
// it. If none of a Writer's flights succeeds for slowAfter, the writer asks the first holder whether
// other writers' have, since all ranks of a host queue for one link. Leaving a healthy partner has a
// cost: once copies are outside their pairs, more failures of two hosts lose data. Only if the holders
// have made no progress for anyone does the writer leave the piece, and ask the leader for other
// holders. It first lets its flights finish. The slow link may be its own, which sending them again
// would only load further. But once the first holder has had a batch for slowAfter, the cause lies beyond
// that link, as with a drive that hangs, and the writer goes back as it does after a failure.
//
// The writer cannot tell which holder is slow, or whether it is itself. So it suspects all that it
// reaches over the network, and the leader prefers the nodes that have been suspected least often.
// If that leads to the same holders again, or has not helped after maxSlowSets tries, the writer
// stays. Slowness alone thus never fails a write, and a network that is slow everywhere costs a
// client only a few short pieces in each slowMemory.

const (
	// slowAfter is several times the latency that the congestion window aims for.
	slowAfter   = 3 * time.Second
	slowMemory  = 2 * time.Minute
	maxSlowSets = 3
	// progressTimeout is how long a first holder that is not slow takes at most to report its progress.
	progressTimeout = time.Second
)

// checkHolders is called when no flight has succeeded for slowAfter. It decides to leave the open pieces
// if the holders of the oldest flight are slow.
func (s *pieceSink) checkHolders(oldest *flight) error {
	ctx, cancel := context.WithTimeout(s.ctx, progressTimeout)
	defer cancel()
	stalled, held, err := s.client.holders.stalled(ctx, oldest.piece.GetCopies()[0].GetNodeId(), oldest.chunks)
	if err == nil && stalled < slowAfter {
		s.slowTimer.Reset(slowAfter - stalled)
		return nil
	}
	select {
	case <-oldest.done: // The answer has arrived meanwhile.
		return nil
	default:
	}
	s.client.slow.add(oldest.piece.suspects)
	if held >= slowAfter {
		return s.goBack()
	}
	s.ending = true
	s.slowTimer.Reset(slowAfter - held)
	return nil
}

// suspects are the IDs of the holders that may be the reason why a piece is slow, in ascending
// order and followed by zeros.
type suspects [2]uint64

// suspectsOf returns the holders of an open piece, except a first one on the writer's host.
func suspectsOf(p *kvdv1.Piece, local []uint64) (s suspects) {
	var nodes []uint64
	for i, c := range p.GetCopies() {
		if i > 0 || !slices.Contains(local, c.GetNodeId()) {
			nodes = append(nodes, c.GetNodeId())
		}
	}
	slices.Sort(nodes)
	copy(s[:], nodes)
	return s
}

// slowSets lists the suspects of the pieces that a client has lately left.
type slowSets []suspects

// nodes returns each node once for each set that it is in.
func (sets slowSets) nodes() (nodes []uint64) {
	for _, s := range sets {
		nodes = append(nodes, s[:]...)
	}
	slices.Sort(nodes)
	return slices.DeleteFunc(nodes, func(id uint64) bool { return id == 0 })
}

// mayImprove reports whether other holders might be faster than those that the leader has chosen in
// spite of the sets.
func (sets slowSets) mayImprove(chosen suspects) bool {
	return chosen != suspects{} && len(sets) < maxSlowSets && !slices.Contains(sets, chosen)
}

// slowHolders is shared by a Client's Writers, so that not every file has to wait for slowAfter.
// The zero value is empty. It is safe for concurrent use.
type slowHolders struct {
	mu     sync.Mutex
	leftAt map[suspects]time.Time
}

func (h *slowHolders) add(s suspects) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.leftAt == nil {
		h.leftAt = map[suspects]time.Time{}
	}
	if len(h.leftAt) < maxSlowSets {
		h.leftAt[s] = time.Now()
	}
}

func (h *slowHolders) recent() slowSets {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.leftAt, func(_ suspects, at time.Time) bool { return time.Since(at) >= slowMemory })
	return slices.Collect(maps.Keys(h.leftAt))
}
