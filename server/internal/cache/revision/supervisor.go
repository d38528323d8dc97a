package revision

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

const (
	// probeTimeout limits the request that checks whether an origin answers. Namespaces are
	// supervised one after another, so an origin that hangs delays all the others for this long.
	probeTimeout      = 3 * time.Second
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
	s.mu.Lock()
	s.mu.stopped = true
	s.mu.Unlock()
	s.running.Wait()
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
			s.ages.DeleteLabelValues(ns.GetName())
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

// supervise takes over a namespace's jobs whose heartbeats have stopped, starts its first listing
// or periodic refresh if that is due, and removes its expired revisions. peeked is a possibly
// outdated copy of the namespace's catalog, which supervise modifies.
func (s *Service) supervise(
	ctx context.Context, ns *kvdv1.NamespaceInfo, peeked catalog.Catalog, seen heartbeatTimes,
) error {
	attempts := map[uint64]bool{}
	newAttempt := func() uint64 {
		attempt := newID()
		attempts[attempt] = true
		return attempt
	}
	var watermarks layout.Watermarks
	var requester *origin.Requester
	if s.cfg.Requesters != nil {
		requester = s.cfg.Requesters.Using(ns.GetOrigin())
	}
	hasCredentials := s.cfg.Requesters == nil || requester != nil
	due := hasCredentials && s.isRefreshDue(ns, peeked)
	originAnswers := due && s.probe(origin.WithRequester(ctx, requester), ns)
	maintain := func(c catalog.Catalog) error {
		for _, j := range c.Running() {
			switch first, ok := seen[heartbeatOf(j)]; {
			case !ok || time.Since(first) < takeoverAfter:
			case s.cfg.Requesters != nil:
				c.Jobs = slices.DeleteFunc(c.Jobs, func(other *kvdv1.Job) bool { return other == j })
			default:
				j.Node = s.cfg.NodeID
				j.Attempt = newAttempt()
			}
		}
		if hasCredentials && isFirstListingDue(ns, c) {
			s.add(c, &kvdv1.Job{Id: newID(), Kind: kvdv1.Job_KIND_LIST}, newAttempt(), watermarks)
		}
		if due && s.isRefreshDue(ns, c) {
			for _, want := range s.beginPeriodicRefresh(c) {
				s.add(c, want, newAttempt(), watermarks)
			}
			// The refresh jobs cover only the prefixes that have a listing in the catalog. For all
			// other objects, Invalidate makes the nodes forget the cached sizes and versions and
			// ask the origin again. Invalidate is skipped while the origin is down, because the
			// nodes would get no answer, and could then not serve even the objects that they have
			// cached.
			if originAnswers {
				c.Invalidate()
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
	watermarks, err := s.cfg.Catalogs.Watermarks(ctx, ns)
	if err != nil {
		return err
	}
	c, err := s.cfg.Catalogs.Update(ctx, ns.GetId(), maintain)
	if err != nil {
		return err
	}
	for _, j := range c.Running() {
		if attempts[j.Attempt] {
			s.launch(ns, j, requester)
		}
	}
	return nil
}

// isFirstListingDue reports whether a namespace is new and has an origin that cannot change, such as a
// commit. Such an origin is listed although nobody has asked, because without a listing, readers would
// need the origin to look up even the objects that are cached.
func isFirstListingDue(ns *kvdv1.NamespaceInfo, c catalog.Catalog) bool {
	return len(c.Jobs) == 0 && len(c.Listings) == 0 && objecturl.IsImmutable(ns.GetOrigin())
}

func (s *Service) isRefreshDue(ns *kvdv1.NamespaceInfo, c catalog.Catalog) bool {
	period := time.Duration(ns.GetRefreshEveryMs()) * time.Millisecond
	return period != 0 && s.cfg.Clock.Now().Sub(time.UnixMilli(c.PeriodicRefreshUnixMs)).Abs() >= period
}

// probe reports whether a namespace's origin answers a request.
func (s *Service) probe(ctx context.Context, ns *kvdv1.NamespaceInfo) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	store, err := s.cfg.Cache.Origin(ns)
	if err != nil {
		return false
	}
	for _, err := range store.Scan(ctx, "", true) {
		if err != nil {
			s.cfg.Logger.Warn("the origin does not answer; unlisted keys keep their versions until the next refresh",
				"namespace", ns.GetName(), "err", err)
		}
		return err == nil
	}
	return true
}

// beginPeriodicRefresh records the start of a periodic refresh, and returns the jobs that it needs.
// A prefix whose previous refresh is still running is left to finish.
func (s *Service) beginPeriodicRefresh(c catalog.Catalog) []*kvdv1.Job {
	c.PeriodicRefreshUnixMs = s.cfg.Clock.Now().UnixMilli()
	var jobs []*kvdv1.Job
	for _, root := range catalog.Roots(c.Listings) {
		running := slices.ContainsFunc(c.Running(), func(j *kvdv1.Job) bool {
			return j.Kind == kvdv1.Job_KIND_REFRESH && bytes.Equal(j.Prefix, root.Prefix)
		})
		if !running {
			jobs = append(jobs, &kvdv1.Job{Id: newID(), Kind: kvdv1.Job_KIND_REFRESH, Prefix: root.Prefix})
		}
	}
	return jobs
}

func (s *Service) setMetrics(ns *kvdv1.NamespaceInfo, c catalog.Catalog) {
	s.ages.WithLabelValues(ns.GetName()).Set(c.Age(s.cfg.Clock.Now()).Seconds())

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
