package jobs

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Sharing listings
//
// A caller needs a listing that began after it asked, or it could miss a file that it has just uploaded.
// It therefore cannot join one that was already running. As in group commit, all callers that arrive
// during a listing share the next, which begins when that one ends. Ranks that start together thus cost
// two listings however many they are, and none waits for more than two.
//
// Clients send the requests for a prefix to one node, so sharing needs neither the catalog nor a quorum.
// Clients that disagree about the node only cause more listings.

// A listingKey identifies the requests that can share a listing.
type listingKey struct {
	namespace uint32
	prefix    string
	requester *origin.Requester
	dryRun    bool
}

// A listFunc performs a listing, and passes the intermediate states of its job to report.
type listFunc func(ctx context.Context, report func(*kvdv1.Job)) (*kvdv1.Job, error)

// A flight is one call of a listFunc.
type flight struct {
	list listFunc

	// These fields are guarded by sharedListings.mu.
	began    time.Time
	cancel   context.CancelFunc
	waiters  int
	progress *kvdv1.Job
	next     *flight // for the callers that arrived too late, or nil

	done chan struct{} // closed once job and err are set
	job  *kvdv1.Job
	err  error
}

// sharedListings runs one listing at a time for each key. It is safe for concurrent use.
type sharedListings struct {
	ctx   context.Context   // of all listings
	spawn func(func()) bool // starts a goroutine, unless the node has stopped

	mu      sync.Mutex
	running map[listingKey]*flight
}

// await returns the outcome of a listing that began after asked. It passes to report the progress of the
// one that is running, which may be the one before.
func (s *sharedListings) await(
	ctx context.Context, key listingKey, asked time.Time, list listFunc, report func(*kvdv1.Job),
) (*kvdv1.Job, error) {
	f := s.join(key, asked, list)
	defer s.leave(key, f)
	for {
		select {
		case <-f.done:
			return f.job, f.err
		case <-ctx.Done():
			return nil, rpcerr.ErrShuttingDown
		case <-time.After(reportInterval):
			report(s.progress(key))
		}
	}
}

func (s *sharedListings) progress(key listingKey) *kvdv1.Job {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.running[key]; f != nil {
		return f.progress
	}
	return nil
}

func (s *sharedListings) join(key listingKey, asked time.Time, list listFunc) *flight {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := &flight{list: list, done: make(chan struct{})}
	switch running := s.running[key]; {
	case running == nil:
		s.beginLocked(key, f)
	case running.began.After(asked):
		f = running
	case running.next != nil:
		f = running.next
	default:
		running.next = f
	}
	f.waiters++
	s.cancelAbandonedLocked(key)
	return f
}

func (s *sharedListings) leave(key listingKey, f *flight) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f.waiters--
	s.cancelAbandonedLocked(key)
}

// cancelAbandonedLocked cancels a listing that nobody waits for if it delays another. Otherwise that
// continues, because a client that has lost its connection may come back for it.
func (s *sharedListings) cancelAbandonedLocked(key listingKey) {
	if f := s.running[key]; f != nil && f.waiters == 0 && f.isFollowed() {
		f.began = time.Time{} // too old for anyone to join
		f.cancel()
	}
}

func (f *flight) isFollowed() bool { return f.next != nil && f.next.waiters > 0 }

func (s *sharedListings) beginLocked(key listingKey, f *flight) {
	ctx, cancel := context.WithCancel(s.ctx)
	f.began = time.Now()
	f.cancel = cancel
	if !s.spawn(func() { s.run(ctx, key, f) }) {
		cancel()
		f.err = rpcerr.ErrShuttingDown
		close(f.done)
		return
	}
	s.running[key] = f
}

func (s *sharedListings) run(ctx context.Context, key listingKey, f *flight) {
	report := func(j *kvdv1.Job) {
		s.mu.Lock()
		defer s.mu.Unlock()
		f.progress = j
	}
	f.err = syncutil.Catch(func() (err error) {
		f.job, err = f.list(ctx, report)
		return err
	})
	if ctx.Err() != nil {
		f.err = rpcerr.ErrShuttingDown
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	f.cancel()
	close(f.done)
	delete(s.running, key)
	if f.isFollowed() {
		s.beginLocked(key, f.next)
	}
}
