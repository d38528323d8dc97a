package cleanup

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

const (
	maxPollInterval = 30 * time.Second
	// trimsPerIdleTime is small, because a trim scans the namespace's records.
	trimsPerIdleTime = 4
	// stepTimeout limits the work on one namespace in a round. The next attempt has that much less to remove.
	stepTimeout = time.Minute
	// concurrency is the number of namespaces that are worked on at a time.
	concurrency = 16
)

// Run trims and collects namespaces whenever this node leads the meta group, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	interval := min(s.cfg.IdleTime/trimsPerIdleTime, maxPollInterval)
	table := activityTable{}
	polled := time.Now()
	for syncutil.Sleep(ctx, interval) {
		if !s.cfg.Meta.Group.Status().Leading || s.cfg.State.CheckChange() != nil {
			clear(table)
			continue
		}
		began := time.Now()
		window := began.Sub(polled) + interval/2 // The margin covers the request's delay.
		reports, err := s.poll(ctx, &kvdv1.GetActivityRequest{WindowMs: window.Milliseconds()})
		if err != nil {
			s.logFailure(ctx, err)
			continue
		}
		polled = began
		all := s.cfg.Meta.Namespaces.List()
		table.update(all, reports, s.cfg.IdleTime)
		s.each(ctx, choose(s.candidates(ctx, all, table), len(all), s.cfg.IdleTime), s.collect)
		s.each(ctx, slices.Collect(maps.Values(table)), s.trimIfDue)
	}
}

func (s *Service) logFailure(ctx context.Context, err error, args ...any) {
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Info("failed to clean up after finished jobs; will retry", append(args, "err", err)...)
	}
}

func (s *Service) each(ctx context.Context, namespaces []*activity, step func(context.Context, *activity) error) {
	var steps errgroup.Group
	steps.SetLimit(concurrency)
	for _, a := range namespaces {
		steps.Go(func() error {
			limited, cancel := context.WithTimeout(ctx, stepTimeout)
			defer cancel()
			s.logFailure(ctx, step(limited, a), "namespace", a.ns.GetName())
			return nil
		})
	}
	_ = steps.Wait() // The errors are logged.
}

// poll returns the reports of all live nodes. The clients of the others count as cut off.
func (s *Service) poll(ctx context.Context, req *kvdv1.GetActivityRequest) ([]*kvdv1.GetActivityResponse, error) {
	nodes := append([]uint64{s.cfg.Members.NodeID()}, s.cfg.Members.LivePeers()...)
	reports, errs := callNodes(ctx, s, nodes, meta.Timeout, kvdv1.Cleanup_GetActivity_FullMethodName, req, s.GetActivity)
	return reports, cmp.Or(errs...)
}

// candidates returns the unused, implicit namespaces whose catalogs seem to allow a collection.
func (s *Service) candidates(ctx context.Context, all []*kvdv1.NamespaceInfo, table activityTable) (found []*activity) {
	ctx, cancel := context.WithTimeout(ctx, meta.Timeout)
	defer cancel()
	for id, a := range table {
		if time.Since(a.used) < min(minIdleTime, s.cfg.IdleTime) || !meta.IsImplicit(all, a.ns) {
			continue
		}
		if c, err := s.cfg.Catalogs.Peek(ctx, id); err == nil && !c.InUse(s.cfg.Clock.Now()) {
			a.hasRevisions = len(c.Revisions) > 0
			found = append(found, a)
		}
	}
	return found
}

func (s *Service) trimIfDue(ctx context.Context, a *activity) error {
	id := a.ns.GetId()
	if time.Now().Before(a.nextTrim) || s.cfg.Meta.Namespaces.Dropped(id) {
		return nil
	}
	a.nextTrim = time.Now().Add(s.cfg.IdleTime / trimsPerIdleTime)
	var err error
	if known, _ := s.cfg.Catalogs.Mirror.Get(id); a.ns.HasQueue() && len(known.GetHead().GetWritten()) > 0 {
		active := slices.Collect(maps.Keys(a.writers))
		_, err = s.callTrim(ctx, &kvdv1.TrimRequest{NamespaceId: id, Active: active, IdleMs: s.cfg.IdleTime.Milliseconds()})
	}
	return errors.Join(err, s.cfg.Ownership.TrimExternal(ctx, a.ns))
}

func (s *Service) callTrim(ctx context.Context, req *kvdv1.TrimRequest) (*kvdv1.TrimResponse, error) {
	route := s.queueRoute(req.GetNamespaceId(), stepTimeout)
	return router.Call(ctx, s.cfg.Router, route, kvdv1.Cleanup_Trim_FullMethodName, req, s.Trim)
}

// collect drops a namespace unless it is in use. The package's overview has the steps.
func (s *Service) collect(ctx context.Context, a *activity) error {
	id := a.ns.GetId()
	a.used = time.Now() // If it stays, others get their turn first.
	if a.ns.HasQueue() {
		resp, err := s.callTrim(ctx, &kvdv1.TrimRequest{NamespaceId: id, Release: true})
		if err != nil || !resp.GetReleased() {
			return err
		}
		// A later write acquires its directory, which keeps the namespace from being dropped.
		if err := s.cfg.Ownership.RememberWritten(ctx, a.ns); err != nil {
			return err
		}
	}
	op := &kvdv1.CollectionOp{Action: kvdv1.CollectionOp_ACTION_BEGIN, NamespaceId: id, CollectionId: rand.Uint64() | 1}
	if _, err := s.ChangeCollection(ctx, op); err != nil {
		return err
	}
	if unused, err := s.confirmUnused(ctx, op); !unused {
		// Readers could otherwise not open the namespace without a quorum.
		return errors.Join(err, s.cfg.Meta.CancelCollection(ctx, id))
	}
	resp, err := s.ChangeCollection(ctx, &kvdv1.CollectionOp{
		Action:       kvdv1.CollectionOp_ACTION_FINISH,
		NamespaceId:  id,
		CollectionId: op.GetCollectionId(),
	})
	if resp.GetDropped() {
		s.cfg.Logger.Info("dropped an idle namespace", "namespace", a.ns.GetName())
	}
	return err
}

// confirmUnused reports whether a namespace has no session and nothing to keep in its catalog. If so, any later
// use cancels the collection.
func (s *Service) confirmUnused(ctx context.Context, begun *kvdv1.CollectionOp) (bool, error) {
	reports, err := s.poll(ctx, &kvdv1.GetActivityRequest{Begun: begun})
	isOpen := func(r *kvdv1.GetActivityResponse) bool { return len(r.GetOpened()) > 0 }
	if err != nil || slices.ContainsFunc(reports, isOpen) {
		return false, err
	}
	c, err := s.cfg.Catalogs.Update(ctx, begun.GetNamespaceId(), func(c catalog.Catalog) error {
		if !c.InUse(s.cfg.Clock.Now()) {
			c.CollectionId = begun.GetCollectionId()
		}
		return nil
	})
	return c.GetCollectionId() == begun.GetCollectionId(), err
}
