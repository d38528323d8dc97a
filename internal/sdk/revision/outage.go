package revision

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/session"
)

const (
	// mirrorsPerRound is the number of nodes that are asked for their mirrors at a time. The nodes
	// update each other's mirrors, so asking all of them would only add load.
	mirrorsPerRound = 3
	// roundInterval is the pause between two rounds of an outage.
	roundInterval = time.Second
)

// A catalogOutage is a time in which the catalog's shard does not answer. Reads then use the newest
// state that the client has seen, without waiting. One goroutine keeps asking nodes for their
// mirrors, and ends the outage when a quorum answers again.
type catalogOutage struct {
	// asked is notified after each round of requests to the nodes. failure is then the round's
	// outcome, and nil before the first.
	asked   syncutil.Notifier
	failure atomic.Pointer[error]
}

// unanswered reports whether a read has failed for lack of a quorum or a replica, while its caller
// still has time to fall back on the mirrors.
func unanswered(ctx context.Context, err error) bool {
	return conn.Retryable(err) && ctx.Err() == nil
}

// beginOutage returns the current outage, and starts one if necessary.
func (s *Store) beginOutage(cause error) *catalogOutage {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o := s.outage.Load(); o != nil {
		return o
	}
	o := &catalogOutage{}
	s.outage.Store(o)
	cfg := s.cluster.Config()
	cfg.Logger.Warn("cannot reach a quorum; using the revisions and tags that the nodes know",
		"namespace", cfg.Namespace, "cause", cause.Error())
	s.cluster.Go(func() { s.runOutage(o) })
	return o
}

// endOutage ends o, which may be nil or have ended.
func (s *Store) endOutage(o *catalogOutage) {
	if o == nil || !s.outage.CompareAndSwap(o, nil) {
		return
	}
	cfg := s.cluster.Config()
	cfg.Logger.Info("reached a quorum again", "namespace", cfg.Namespace)
}

func (s *Store) runOutage(o *catalogOutage) {
	ctx := s.cluster.Context()
	for failed := false; ; {
		err := s.askMirrors(ctx, s.chooseNodes(failed))
		// After a failed round, the next one picks among all nodes. If that fails too, the one
		// after it prefers the connected nodes again.
		failed = err != nil && !failed
		o.failure.Store(&err)
		o.asked.Notify()
		if _, err := s.readCatalog(ctx, read.Newest); err == nil {
			o.failure.Store(new(error))
			o.asked.Notify()
			s.endOutage(o)
			return
		}
		if !s.cluster.Pause(ctx, roundInterval) {
			return
		}
	}
}

// awaitMirrors waits until at least one round of the outage has finished, and the Store has a
// catalog and a head to fall back on.
func (s *Store) awaitMirrors(ctx context.Context, o *catalogOutage) error {
	if settled, err := s.outcome(o); settled {
		return err
	}
	ctx, cancel := s.cluster.WithDeadline(ctx)
	defer cancel()
	for {
		asked := o.asked.Changed()
		settled, err := s.outcome(o)
		if settled {
			return err
		}
		select {
		case <-asked:
			continue
		case <-ctx.Done():
		case <-s.cluster.Context().Done():
		}
		return s.cluster.AbortError(ctx, "read the catalog", "no quorum, and no node has a copy", err)
	}
}

// outcome reports whether a read during the outage can stop waiting, and with which error. After
// the first round, a client that already has a catalog uses it even if no node has responded. A
// permanent error, such as a rejected token, fails the read in any case.
func (s *Store) outcome(o *catalogOutage) (settled bool, err error) {
	failure := o.failure.Load()
	switch {
	case failure == nil:
		return false, nil
	case s.cluster.Permanent(*failure):
		return true, *failure
	case s.newestCatalog.Load() != nil:
		return true, nil
	}
	return false, *failure
}

// askMirrors asks some nodes for their mirrors of the catalog. It returns nil if any has one.
func (s *Store) askMirrors(ctx context.Context, nodes []*session.Node) error {
	ctx, cancel := s.cluster.WithFallbackTimeout(ctx)
	defer cancel()
	epoch := s.cluster.Epoch()
	req := &kvdv1.GetCatalogRequest{NamespaceId: s.cluster.Namespace().ID}
	if newest := s.newestCatalog.Load(); newest != nil && newest.version.epoch == epoch {
		req.MinVersion = newest.version.number + 1
	}
	failures := make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, n := range nodes {
		calls.Go(func() {
			failures[i] = n.Try(ctx, func(ctx context.Context, _ *session.Node, r *conn.Remote) error {
				resp, err := r.Revisions.GetCatalog(ctx, req)
				if c := resp.GetCatalog(); c != nil {
					s.noteCatalog(c, epoch)
				}
				return conn.FromRPC(r.Addr, err)
			})
		})
	}
	calls.Wait()
	if slices.Contains(failures, nil) {
		return nil
	}
	return conn.Join(failures)
}

// chooseNodes returns a few random nodes. Unless anyNode is set, it prefers those that are connected and
// healthy.
func (s *Store) chooseNodes(anyNode bool) []*session.Node {
	nodes := slices.DeleteFunc(slices.Clone(s.cluster.Members.All()), func(n *session.Node) bool {
		return n.Live() == nil || n.Health() != nodehealth.Healthy
	})
	if anyNode || len(nodes) == 0 {
		nodes = slices.Clone(s.cluster.Members.All())
	}
	rand.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	return nodes[:min(len(nodes), mirrorsPerRound)]
}
