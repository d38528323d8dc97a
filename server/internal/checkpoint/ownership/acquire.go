package ownership

import (
	"context"
	"fmt"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// acquireTimeout limits an acquisition, which continues even if the client stops waiting.
	acquireTimeout = 20 * time.Second
	// saveTimeout limits how long the acquisition of a directory that already has a mark waits for
	// the cluster state to be saved in its bucket. Without the limit, a job could not start while
	// that bucket is down.
	saveTimeout = time.Second
	// Once a namespace has marks in maxMarks directories, it tries to put each further mark in a
	// parent directory, where one mark can serve many jobs.
	maxMarks = 128
)

var errChanging = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
	"the directory is being prepared for writing")

// Acquire makes a namespace the owner of a directory, except for the parts that other namespaces
// serve. It needs no quorum if the namespace already owns the directory. Concurrent calls for the
// same directory share one acquisition.
func (s *Service) Acquire(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	result := s.acquiring.DoChan(fmt.Sprint(ns.GetId(), " ", dir), func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), acquireTimeout)
		defer cancel()
		return nil, s.acquire(ctx, ns.GetId(), dir)
	})
	select {
	case done := <-result:
		return notProposed(done.Err)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// acquire does the work of Acquire.
func (s *Service) acquire(ctx context.Context, namespace uint32, dir string) error {
	bounds, _ := s.cfg.Meta.LatestBoundaries(ctx)
	ns, err := s.cfg.Meta.NamespaceByID(ctx, namespace)
	if err != nil {
		return err
	}
	if _, isExcluded := bounds.ExcludedDir(ns, dir); isExcluded {
		// A boundary has been added since the client looked up the namespace of its URL. When the
		// client retries, it gets the boundary's namespace.
		return errChanging
	}
	if meta.MayWriteAll(ns, dir, bounds.Excluded(ns)) {
		return nil
	}
	if err := s.cfg.State.CheckChange(); err != nil {
		return err
	}
	marked, wasMarked := meta.MarkedDir(ns, dir)
	if !wasMarked {
		marked, err = s.mark(ctx, ns, dir)
		if err != nil {
			return err
		}
	}
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_ACQUIRE,
		NamespaceId: namespace,
		Prefix:      dir,
		Marked:      marked,
	})
	if err != nil {
		return err
	}
	if !resp.GetApplied() {
		return errChanging
	}
	if err := s.cfg.Meta.CatchUp(ctx); err != nil {
		return err
	}
	if !wasMarked {
		s.cfg.Queues.AnnounceMark(ctx, ns)
		return s.cfg.State.AwaitSaved(ctx, 0)
	}
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	// The error is ignored because saving the cluster state is retried in the background. Writes
	// and uploads have their own wait for the state's bucket.
	_ = s.cfg.State.AwaitSaved(ctx, 0)
	return nil
}

// mark writes a mark that covers dir, and returns the directory in which it has put the mark. If
// the whole origin is configured as writable or has a write grant, one mark at its root covers
// everything. Otherwise the mark normally goes in dir itself, because the nodes' credentials may
// not allow them to write above dir.
func (s *Service) mark(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) (string, error) {
	all := s.cfg.Meta.Namespaces.List()
	isGranted := slices.Contains(s.cfg.Meta.Tokens.GrantedURLs(meta.RightWrite), ns.GetOrigin())
	if ns.GetWritable() || isGranted {
		return "", s.cfg.Origins.PrepareDir(ctx, ns, "", all)
	}
	if len(ns.GetOwnership().GetMarked()) >= maxMarks {
		ancestor := commonAncestor(ns, dir)
		if s.cfg.Origins.PrepareDir(ctx, ns, ancestor, all) == nil {
			return ancestor, nil
		}
	}
	return dir, s.cfg.Origins.PrepareDir(ctx, ns, dir, all)
}

// commonAncestor returns the deepest directory that contains dir and a key that ns owns.
func commonAncestor(ns *kvdv1.NamespaceInfo, dir string) (deepest string) {
	for _, ancestor := range dirset.Ancestors(dir) {
		if meta.OwnsAny(ns, ancestor) {
			deepest = ancestor
		}
	}
	return deepest
}
