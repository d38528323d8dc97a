package jobs

import (
	"context"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
)

const (
	superviseInterval = time.Second
	// takeoverAfter is how long a job may go without a heartbeat before the leader of the catalog's
	// shard takes it over. Taking over from a node that is merely slow only wastes work.
	takeoverAfter = 10 * time.Second
	sweepInterval = time.Minute
)

// Run supervises jobs and deletes unused listing indexes until ctx is done. It then waits for the
// jobs on this node to stop.
func (s *Service) Run(ctx context.Context) {
	s.running.Go(func() { s.sendHeartbeats(ctx) })
	s.running.Go(func() { s.syncMirror(ctx) })
	var seen heartbeatTimes
	swept := time.Now()
	for syncutil.Sleep(ctx, superviseInterval) {
		namespaces := slices.DeleteFunc(s.cfg.Namespaces.List(), func(ns *kvdv1.NamespaceInfo) bool {
			return ns.GetOrigin() == ""
		})
		seen = s.superviseAll(ctx, namespaces, seen)
		if time.Since(swept) < sweepInterval {
			continue
		}
		swept = time.Now()
		for _, ns := range namespaces {
			if err := s.cfg.Catalogs.Sweep(ctx, ns.GetId()); err != nil && ctx.Err() == nil {
				s.cfg.Logger.Info("failed to delete unused indexes; will retry", "namespace", ns.GetName(), "err", err)
			}
		}
	}
	s.running.Close()
}

// heartbeatTimes records when this node first saw the latest heartbeat of each running job. The
// times are from this node's monotonic clock, so takeovers do not depend on synchronized clocks.
type heartbeatTimes map[heartbeat]time.Time

type heartbeat struct{ attempt, number uint64 }

func heartbeatOf(j *kvdv1.Job) heartbeat { return heartbeat{j.Attempt, j.Heartbeats} }

// superviseAll supervises the jobs of the namespaces whose catalogs are in shards that this node
// leads. It takes the heartbeat times from the previous call, and returns those for the next.
func (s *Service) superviseAll(
	ctx context.Context, namespaces []*kvdv1.NamespaceInfo, previous heartbeatTimes,
) heartbeatTimes {
	seen := heartbeatTimes{}
	for _, ns := range namespaces {
		if !s.cfg.Catalogs.Leads(ns.GetId()) {
			s.warmBytes.DeletePartialMatch(prometheus.Labels{"namespace": ns.GetName()})
			continue
		}
		c, err := s.cfg.Catalogs.Peek(ctx, ns.GetId())
		if err == nil {
			for _, j := range c.Running() {
				first, ok := previous[heartbeatOf(j)]
				if !ok {
					first = time.Now()
				}
				seen[heartbeatOf(j)] = first
			}
			s.setMetrics(ns, c)
			err = s.supervise(ctx, ns, c, seen)
		}
		if err != nil && ctx.Err() == nil {
			s.cfg.Logger.Info("failed to maintain the catalog; will retry", "namespace", ns.GetName(), "err", err)
		}
	}
	return seen
}

// supervise takes over a namespace's jobs whose heartbeats have stopped, and removes its expired
// revisions. peeked is a possibly outdated copy of the namespace's catalog, which supervise modifies.
func (s *Service) supervise(
	ctx context.Context, ns *kvdv1.NamespaceInfo, peeked catalog.Catalog, seen heartbeatTimes,
) error {
	attempts := map[uint64]bool{}
	maintain := func(c catalog.Catalog) error {
		for _, j := range c.Running() {
			switch first, ok := seen[heartbeatOf(j)]; {
			case !ok || time.Since(first) < takeoverAfter:
			case s.cfg.Requesters != nil:
				c.Jobs = slices.DeleteFunc(c.Jobs, func(other *kvdv1.Job) bool { return other == j })
			default:
				j.Node = s.cfg.NodeID
				j.Attempt = newID()
				attempts[j.Attempt] = true
			}
		}
		c.Collect(s.cfg.Clock.Now())
		return nil
	}
	// Run maintain on the local, possibly outdated copy of the catalog first. Usually it changes
	// nothing, and the real update is skipped. Updating every time would keep the catalog's Raft
	// group from ever becoming idle.
	before := proto.Clone(peeked.Catalog)
	if err := maintain(peeked); err != nil || proto.Equal(before, peeked.Catalog) {
		return err
	}
	c, err := s.cfg.Catalogs.Update(ctx, ns.GetId(), maintain)
	if err != nil {
		return err
	}
	for _, j := range c.Running() {
		if attempts[j.Attempt] {
			s.launch(ns, j, nil)
		}
	}
	return nil
}

func (s *Service) setMetrics(ns *kvdv1.NamespaceInfo, c catalog.Catalog) {
	var warm *kvdv1.Job
	for _, j := range c.Jobs {
		if j.Kind == kvdv1.Job_KIND_WARM && j.Order > warm.GetOrder() {
			warm = j
		}
	}
	done := warm.GetProgress().GetBytes()
	total := warm.GetProgress().GetTotalBytes()
	if warm.GetFinishedUnixMs() != 0 {
		// A warm-up that has ended must not appear to have work left, even if it failed.
		total = done
	}
	s.warmBytes.WithLabelValues(ns.GetName(), "done").Set(float64(done))
	s.warmBytes.WithLabelValues(ns.GetName(), "total").Set(float64(total))
}
