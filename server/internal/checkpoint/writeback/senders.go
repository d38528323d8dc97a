package writeback

import (
	"context"
	"errors"
	"slices"
	"sort"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
)

// # Sending parts
//
// The bytes of a large value are on the holders of its pieces, usually not on the leader. Such a
// value is a multipart upload even if it has only one part, unless the cluster has one node. Parts
// are invisible in the origin, so any node may send them at any time, while the leader alone
// completes uploads and so keeps their order.
//
// leader.SendPart finds a part's holders (holdersOf). senders.do picks the least busy one, which
// uploads the part in Service.sendPart. If that node fails, or is much slower than an idle holder
// (isStraggler), the part moves to another holder, and finally to the leader.
//
// A holder could upload a value with a single put, which would save the requests that create and
// complete a multipart upload. But a put is visible at once, so it could not even start until all
// earlier changes had been uploaded.
//
// A node's window is the number of parts that it is given at a time. It doubles with each round of
// parts, up to the capacity that the node has published, and shrinks while parts are slow. With a
// fixed window that fills a large node's link, parts would time out in that node's queue whenever
// the origin throttles.

const (
	// minWindow is the initial and smallest window. A node with little memory may still send fewer
	// parts at a time, and queue the rest.
	minWindow = 16
	// slowPart is the duration from which a part shrinks its node's window.
	slowPart = maxYield + time.Second

	// A node is too slow (a straggler), and its part of a multipart upload is reassigned, if an
	// idle node that also stores the part sent its own latest part slowFactor times faster. The
	// slow node gets at least minStragglerTimeout, or firstStragglerTimeout if the idle node has
	// not sent a part yet. Both exceed maxYield, so that waiting for writers does not look slow.
	slowFactor            = 4
	minStragglerTimeout   = maxYield + time.Second
	firstStragglerTimeout = 10 * time.Second
	// stragglerCheckInterval is how often the node that sends a part is checked for being much
	// slower than another would be.
	stragglerCheckInterval = 500 * time.Millisecond
)

var errStraggler = errors.New("the node is much slower than another holder")

// A partJob is a part of a multipart upload that some node must send to the origin.
type partJob struct {
	// change is the Raft log index of the change that the part belongs to.
	change    uint64
	directory string   // the directory that the change's writer has declared
	size      int64    // in bytes
	holders   []uint64 // the nodes that can read the part from their own drives

	tried []uint64 // the nodes that have been asked to send the part
}

// senders decides which node sends each part of a namespace's multipart uploads. It prefers a
// holder of the part, so that the bytes cross the network only on their way to the origin.
// Directories share a node's window evenly, so that no job waits for another's backlog. Within one,
// the parts of older changes go first, because later changes wait for them.
type senders struct {
	self      uint64
	nodes     func() []uint64 // returns the IDs of this node and the nodes connected to it
	capacity  func(node uint64) *kvdv1.NodeCapacity
	health    *peerhealth.Table // the node's health table, which reads also update
	namespace uint32

	mu      sync.Mutex
	busy    map[uint64]int
	shares  map[share]int  // the parts in flight
	windows map[uint64]int // see windowLocked
	latest  map[uint64]sentPart
	// waiting has the parts of multipart uploads that wait because all nodes that could send them
	// are busy. It is sorted by the Raft log index of the write that each part belongs to.
	waiting []*waiter
}

// A share identifies the part of a node's window that one directory uses.
type share struct {
	node      uint64
	directory string
}

type sentPart struct {
	size int64
	took time.Duration
}

// A waiter is a part of a multipart upload that waits until a node that may send it has room in
// its window.
type waiter struct {
	job        partJob
	candidates []uint64
	granted    chan uint64
}

func newSenders(
	namespace uint32, self uint64, nodes func() []uint64, capacity func(uint64) *kvdv1.NodeCapacity,
	health *peerhealth.Table,
) *senders {
	return &senders{
		namespace: namespace,
		self:      self,
		nodes:     nodes,
		capacity:  capacity,
		health:    health,
		busy:      map[uint64]int{},
		shares:    map[share]int{},
		windows:   map[uint64]int{},
		latest:    map[uint64]sentPart{},
	}
}

// do calls send for one node after another until a call succeeds. It tries this node before it
// gives up, so that it never fails only because of one remote node.
func (s *senders) do(ctx context.Context, job partJob, send func(ctx context.Context, node uint64) error) error {
	var failure error
	for {
		node, err := s.acquire(ctx, job)
		if err != nil {
			return err
		}
		if node == 0 {
			// Every node that could send the part has failed. The likely cause is the origin or the
			// data rather than the nodes, so none of them is marked as failed in the health table.
			return failure
		}
		job.tried = append(job.tried, node)
		err = s.try(ctx, job, node, send)
		if err == nil {
			for _, failed := range job.tried[:len(job.tried)-1] {
				s.health.Uploader(s.namespace, failed).Fail()
			}
		}
		s.release(node, job)
		if err == nil || ctx.Err() != nil {
			return err
		}
		if failure == nil || errors.Is(failure, errStraggler) || (node == s.self && !errors.Is(err, errStraggler)) {
			failure = err
		}
	}
}

// try calls send to have one node upload a part, and cancels the call with errStraggler if another
// holder would be much faster. The two nodes do not race, because the slower request could replace
// the part in the origin after the faster one's ETag had been recorded.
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
	s.record(node, sentPart{size: job.size, took: time.Since(began)}, err)
	if err != nil && errors.Is(context.Cause(ctx), errStraggler) {
		return errStraggler
	}
	return err
}

// record adapts a node's window to the outcome of a part.
func (s *senders) record(node uint64, part sentPart, err error) {
	capacity := int(s.capacity(node).GetUploadParts())
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		s.latest[node] = part
	}
	switch window := s.windowLocked(node); {
	case err != nil || part.took >= slowPart:
		s.windows[node] = window - 1
	// The window grows only while at least half of it is in use. A fast part on a nearly idle node
	// does not show that the node could handle more.
	case 2*s.busy[node] >= window:
		s.windows[node] = min(window+1, capacity)
	}
}

func (s *senders) windowLocked(node uint64) int { return max(s.windows[node], minWindow) }

// roomLocked returns how many more parts fit in a node's window. It is negative if that has shrunk.
func (s *senders) roomLocked(node uint64) int { return s.windowLocked(node) - s.busy[node] }

// isStraggler reports whether another holder would upload a part sooner than the node that has been
// sending it for elapsed. Holders are compared with each other, because a fixed timeout cannot tell
// a slow node from a slow origin.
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
	return max(s.health.Of(node).State(), s.health.Uploader(s.namespace, node).State()) == nodehealth.Failed
}

// untried returns the given nodes, except those that have already been asked to send the part or
// have failed recently.
func (s *senders) untried(job partJob, nodes []uint64) []uint64 {
	return slices.DeleteFunc(slices.Clone(nodes), func(node uint64) bool {
		return slices.Contains(job.tried, node) || s.hasFailed(node)
	})
}

// candidates returns the nodes that may send a part of a multipart upload next. It prefers healthy
// holders that have not been tried. If there are none, a first attempt may use any healthy node,
// and the last resort is this node. A node that does not store the part fetches it from one that
// does.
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

// acquire waits until one of a part's candidate nodes has room in its window,
// counts the part against that node, and returns the node's ID. It returns zero if no candidate is
// left.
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
		s.release(<-w.granted, job)
	}
	return 0, ctx.Err()
}

// grantLocked sends the least busy of w's candidate nodes on w.granted, or zero if w has no
// candidate. It returns false, and sends nothing, if all candidates are busy.
func (s *senders) grantLocked(w *waiter) bool {
	w.candidates = s.candidates(w.job)
	if len(w.candidates) == 0 {
		w.granted <- 0
		return true
	}
	node := slices.MaxFunc(w.candidates, func(a, b uint64) int { return s.roomLocked(a) - s.roomLocked(b) })
	if s.roomLocked(node) <= 0 {
		return false
	}
	s.busy[node]++
	s.shares[share{node, w.job.directory}]++
	w.granted <- node
	return true
}

// release records that a node chosen by acquire has stopped sending its part of a multipart upload.
// It fills the node's window with waiting parts that the node may send.
func (s *senders) release(node uint64, job partJob) {
	if node == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busy[node]--
	used := share{node, job.directory}
	s.shares[used]--
	if s.shares[used] == 0 {
		delete(s.shares, used)
	}
	for s.roomLocked(node) > 0 {
		i := s.nextWaiterLocked(node)
		if i < 0 {
			return
		}
		// grantLocked recomputes the waiter's candidates. It fails only if node is no longer one of
		// them, so the next iteration picks another waiter.
		if s.grantLocked(s.waiting[i]) {
			s.waiting = slices.Delete(s.waiting, i, i+1)
		}
	}
}

// nextWaiterLocked returns the position of the oldest part that a node may send for the directories
// that use the least of its window, or -1.
func (s *senders) nextWaiterLocked(node uint64) int {
	next := -1
	var fewest int
	for i, w := range s.waiting {
		if !slices.Contains(w.candidates, node) {
			continue
		}
		if parts := s.shares[share{node, w.job.directory}]; next < 0 || parts < fewest {
			next = i
			fewest = parts
		}
	}
	return next
}
