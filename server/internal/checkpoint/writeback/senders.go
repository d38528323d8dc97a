package writeback

import (
	"context"
	"errors"
	"slices"
	"sort"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/nodehealth"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
)

const (
	// partsPerNode is the number of a namespace's parts that one node has in flight, if its memory allows.
	partsPerNode = 16

	// An idle holder takes over a part that has been running for slowFactor times as long as its own
	// latest part did, and at least for minStragglerTimeout. If it has sent none yet, it waits for firstStragglerTimeout.
	slowFactor            = 4
	minStragglerTimeout   = 2 * time.Second
	firstStragglerTimeout = 10 * time.Second
	// stragglerCheckInterval is how often that is checked.
	stragglerCheckInterval = 500 * time.Millisecond
)

var errStraggler = errors.New("the node is much slower than another holder")

// A partJob is a part that some node must send.
type partJob struct {
	change  uint64   // the index of its change
	size    int64    // in bytes
	holders []uint64 // they can send it from their own drives

	tried []uint64 // the nodes that have failed to
}

// senders decides which node sends each part of a namespace: a holder if one can, so that the bytes cross
// no link but the one to the origin. Older changes go first, because later ones cannot complete before.
type senders struct {
	self   uint64
	nodes  func() []uint64 // those that are connected, and this one
	health *health.Table   // shared with the node's readers
	// failures is not shared, because a node that cannot write to this origin may still serve reads.
	failures nodehealth.Table

	mu      sync.Mutex
	busy    map[uint64]int
	latest  map[uint64]sentPart
	waiting []*waiter // by change; all of their candidates are busy
}

type sentPart struct {
	size int64
	took time.Duration
}

type waiter struct {
	job        partJob
	candidates []uint64
	granted    chan uint64
}

func newSenders(self uint64, nodes func() []uint64, health *health.Table) *senders {
	return &senders{self: self, nodes: nodes, health: health, busy: map[uint64]int{}, latest: map[uint64]sentPart{}}
}

// do calls send for one node after another until it succeeds. This node is always among them, so that an
// error is never that of a single peer.
func (s *senders) do(ctx context.Context, job partJob, send func(ctx context.Context, node uint64) error) error {
	var failure error
	for {
		node, err := s.acquire(ctx, job)
		if err != nil {
			return err
		}
		if node == 0 {
			return failure // the origin or the value is at fault
		}
		job.tried = append(job.tried, node)
		err = s.try(ctx, job, node, send)
		if err == nil {
			for _, failed := range job.tried[:len(job.tried)-1] {
				s.failures.Of(failed).Fail()
			}
		}
		s.release(node)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if failure == nil || errors.Is(failure, errStraggler) || (node == s.self && !errors.Is(err, errStraggler)) {
			failure = err
		}
	}
}

// try calls send, and cancels it if another holder should take over. Sending a part twice at once would be
// faster, but the later request could replace the part whose tag is kept.
func (s *senders) try(ctx context.Context, job partJob, node uint64, send func(context.Context, uint64) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	began := time.Now()
	go func() {
		for syncutil.Sleep(ctx, stragglerCheckInterval) {
			if s.isStraggler(job, node, time.Since(began)) {
				cancel(errStraggler)
			}
		}
	}()
	err := send(ctx, node)
	if err != nil && errors.Is(context.Cause(ctx), errStraggler) {
		return errStraggler
	}
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.latest[node] = sentPart{size: job.size, took: time.Since(began)}
	}
	return err
}

// isStraggler reports whether another holder would finish a part sooner than the node that is sending it.
// Holders are compared with each other, because a fixed time limit cannot tell a slow node from a slow origin.
func (s *senders) isStraggler(job partJob, node uint64, elapsed time.Duration) bool {
	if elapsed < minStragglerTimeout {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.untried(job, job.holders), func(other uint64) bool {
		timeout := firstStragglerTimeout
		if p, ok := s.latest[other]; ok {
			timeout = slowFactor * p.took * time.Duration(max(job.size/p.size, 1))
		}
		return s.hasFailed(node) || (s.busy[other] == 0 && elapsed >= timeout)
	})
}

func (s *senders) hasFailed(node uint64) bool {
	return max(s.health.Of(node).State(), s.failures.Of(node).State()) == nodehealth.Failed
}

// untried returns those of the nodes that may be able to send a part.
func (s *senders) untried(job partJob, nodes []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(nodes), func(node uint64) bool {
		return slices.Contains(job.tried, node) || s.hasFailed(node)
	})
}

// candidates returns the nodes that may send a part next. Those that are not holders read it from one.
func (s *senders) candidates(job partJob) []uint64 {
	if holders := s.untried(job, job.holders); len(holders) > 0 {
		return holders
	}
	if len(job.tried) == 0 {
		if others := s.untried(job, s.nodes()); len(others) > 0 {
			return others
		}
	}
	if slices.Contains(job.tried, s.self) {
		return nil
	}
	return []uint64{s.self}
}

// acquire waits until a candidate has room, and returns it. It returns zero if there is none.
func (s *senders) acquire(ctx context.Context, job partJob) (node uint64, err error) {
	w := &waiter{job: job, granted: make(chan uint64, 1)}
	s.mu.Lock()
	if !s.grantLocked(w) {
		i := sort.Search(len(s.waiting), func(i int) bool { return s.waiting[i].job.change > job.change })
		s.waiting = slices.Insert(s.waiting, i, w)
	}
	s.mu.Unlock()
	select {
	case node := <-w.granted:
		return node, nil
	case <-ctx.Done():
	}
	s.mu.Lock()
	i := slices.Index(s.waiting, w)
	if i >= 0 {
		s.waiting = slices.Delete(s.waiting, i, i+1)
	}
	s.mu.Unlock()
	if i < 0 {
		s.release(<-w.granted)
	}
	return 0, ctx.Err()
}

// grantLocked gives w its least busy candidate, or zero if it has none. It returns false if w must wait.
func (s *senders) grantLocked(w *waiter) bool {
	w.candidates = s.candidates(w.job)
	if len(w.candidates) == 0 {
		w.granted <- 0
		return true
	}
	node := slices.MinFunc(w.candidates, func(a, b uint64) int { return s.busy[a] - s.busy[b] })
	if s.busy[node] >= partsPerNode {
		return false
	}
	s.busy[node]++
	w.granted <- node
	return true
}

// release undoes acquire.
func (s *senders) release(node uint64) {
	if node == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busy[node]--
	s.waiting = slices.DeleteFunc(s.waiting, func(w *waiter) bool {
		return s.busy[node] < partsPerNode && slices.Contains(w.candidates, node) && s.grantLocked(w)
	})
}
