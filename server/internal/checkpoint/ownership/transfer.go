package ownership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	// acquireTimeout limits an acquisition, which continues even if the client stops waiting.
	acquireTimeout = 20 * time.Second
	// saveTimeout keeps an outage of the bucket from stopping a job that opens a new directory.
	saveTimeout = time.Second
	// pollTimeout is how long a node may take to say whether it has writers.
	pollTimeout = time.Second
	// closeDelay is the time that nodes get to notice that a client has closed its sessions.
	closeDelay = 250 * time.Millisecond
	// uploadPollInterval is how often a client asks for a directory whose changes are being uploaded.
	uploadPollInterval = 100 * time.Millisecond
	// maxPrefixes is the number of prefixes from which a namespace prefers to acquire their ancestors. That
	// keeps nobody out, because any part of a prefix can be released.
	maxPrefixes = 128
)

var errChanging = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
	"the directory is being prepared for writing")

// Acquire makes a namespace the owner of a directory for a client that opens it. It needs no quorum if that is so
// already. The client is told to try again while another namespace uploads what it has written there.
func (s *Service) Acquire(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	use, err := s.tryAcquire(ctx, ns, dir)
	switch {
	case err != nil:
		return err
	case use.GetEnding():
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, uploadPollInterval,
			"%s%s has changes that were made under another grant, and await upload; try again once kvctl flush "+
				"succeeds for this URL", ns.GetOrigin(), dir)
	case use.GetInUse():
		return errInUse(ns, dir)
	}
	return nil
}

// errInUse does not say what is in the way, which may belong to another tenant.
func errInUse(ns *kvdv1.NamespaceInfo, dir string) error {
	return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
		"%s%s is being written under another grant; write elsewhere, or wait until that job has ended "+
			"and kvctl flush succeeds for this URL", ns.GetOrigin(), dir)
}

// tryAcquire acquires a directory and returns nil, or else says how another namespace uses it.
func (s *Service) tryAcquire(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) (*kvdv1.PrefixUse, error) {
	result := s.acquiring.DoChan(fmt.Sprint(ns.GetId(), " ", dir), func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), acquireTimeout)
		defer cancel()
		return s.takeOver(ctx, ns, dir)
	})
	select {
	case done := <-result:
		return done.Val.(*kvdv1.PrefixUse), notProposed(done.Err)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// takeOver is like tryAcquire, but is not shared with other callers.
func (s *Service) takeOver(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) (*kvdv1.PrefixUse, error) {
	all := s.cfg.Meta.LatestList(ctx)
	ns = current(all, ns)
	if mayWrite(ns, dir) {
		return nil, nil
	}
	if err := s.cfg.State.CheckChange(); err != nil {
		return nil, err
	}
	if len(ns.GetOwnership().GetPrefixes()) >= maxPrefixes {
		parent := commonAncestor(ns, dir)
		if len(meta.OtherOwners(all, ns, parent)) == 0 && s.acquire(ctx, all, ns, parent) == nil {
			return nil, nil
		}
	}
	for _, rival := range meta.Rivals(all, ns, dir) {
		req := &kvdv1.ReleaseRequest{NamespaceId: rival.GetId()}
		req.Prefix, _ = objecturl.Intersect(ns.GetOrigin()+dir, rival.GetOrigin())
		req.Scope, _ = objecturl.Intersect(ns.GetOrigin(), rival.GetOrigin())
		route := router.Route{Shard: s.shardOf(rival.GetId())}
		use, err := router.Call(ctx, s.cfg.Router, route, kvdv1.Ownership_Release_FullMethodName, req, s.Release)
		if err != nil || use.GetInUse() {
			return use, err
		}
	}
	return nil, s.acquire(ctx, all, ns, dir)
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

// acquire marks a directory that has no rivals, and records its new owner.
func (s *Service) acquire(ctx context.Context, all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, dir string) error {
	marked, wasMarked := meta.MarkedDir(ns, dir)
	if !wasMarked {
		marked = s.dirToMark(ns, dir)
		if err := s.cfg.Origins.PrepareDir(ctx, ns, marked, all); err != nil {
			return err
		}
	}
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_ACQUIRE,
		NamespaceId: ns.GetId(),
		Prefix:      dir,
		Marked:      marked,
	})
	if err != nil {
		return err
	}
	if !resp.GetApplied() {
		return errChanging
	}
	isApplied := func() bool { return meta.OwnsKey(s.cfg.Meta.Namespaces.ByID(ns.GetId()), dir) }
	if err := s.cfg.Meta.Await(ctx, isApplied); err != nil {
		return err
	}
	if !wasMarked {
		s.cfg.Queues.AnnounceMark(ctx, ns)
		return s.cfg.State.AwaitSaved(ctx, 0)
	}
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	_ = s.cfg.State.AwaitSaved(ctx, 0) // the save is retried, and uploads wait for the same bucket
	return nil
}

// dirToMark returns where to put the mark for writes under dir. That is the top of the origin if that is granted
// or configured for writing, and otherwise dir, above which the nodes may have no permission.
func (s *Service) dirToMark(ns *kvdv1.NamespaceInfo, dir string) string {
	isGranted := slices.Contains(s.cfg.Meta.Tokens.GrantedURLs(meta.RightWrite), ns.GetOrigin())
	if ns.GetWritable() || isGranted {
		return ""
	}
	return dir
}

// Release implements kvdv1.OwnershipServer.
func (s *Service) Release(ctx context.Context, req *kvdv1.ReleaseRequest) (*kvdv1.PrefixUse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if isDropped(err) {
		return &kvdv1.PrefixUse{}, nil
	}
	if err != nil {
		return nil, err
	}
	// Looking first keeps a request that will be refused from disturbing the prefix's writers.
	if use, err := s.findUse(ctx, ns, req); err != nil || use.GetInUse() {
		return use, err
	}
	return s.release(ctx, ns, req)
}

func (s *Service) release(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ReleaseRequest,
) (*kvdv1.PrefixUse, error) {
	g := s.gateOf(ns.GetId())
	if err := g.releasing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer g.releasing.Release(1)
	if !meta.OwnsAny(s.cfg.Meta.Latest(ctx, ns), req.GetPrefix()) {
		return &kvdv1.PrefixUse{}, nil
	}
	op := &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_BEGIN_RELEASE,
		NamespaceId: ns.GetId(),
		Prefix:      req.GetPrefix(),
		ReleaseId:   rand.Uint64() | 1,
	}
	if _, err := s.Change(ctx, op); err != nil {
		return nil, err
	}
	hasBegun := func() bool {
		return s.cfg.Meta.Namespaces.ByID(ns.GetId()).GetOwnership().GetReleaseId() == op.GetReleaseId()
	}
	if err := s.cfg.Meta.Await(ctx, hasBegun); err != nil {
		return nil, err
	}
	if err := g.writes.Acquire(ctx, allWrites); err != nil {
		return nil, err
	}
	g.writes.Release(allWrites)
	if use, err := s.findUse(ctx, ns, req); err != nil || use.GetInUse() {
		return use, err
	}
	if unlocked, err := s.cfg.Shards.RevokeLocks(ctx, ns.GetId(), req.GetPrefix()); !unlocked {
		return &kvdv1.PrefixUse{InUse: true}, err
	}
	if forgotten, err := s.forget(ctx, ns, req.GetPrefix()); !forgotten {
		return &kvdv1.PrefixUse{InUse: true, Ending: true}, err
	}
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_FINISH_RELEASE,
		NamespaceId: ns.GetId(),
		ReleaseId:   op.GetReleaseId(),
	})
	// If a client has canceled the release, the next attempt finds out whether that keeps the prefix.
	canceled := !resp.GetApplied()
	return &kvdv1.PrefixUse{InUse: canceled, Ending: canceled}, err
}

// forget makes the readers of the written keys under a prefix ask the origin, and reports whether all of them do.
func (s *Service) forget(ctx context.Context, ns *kvdv1.NamespaceInfo, prefix string) (bool, error) {
	c, err := s.cfg.Catalogs.Read(ctx, ns.GetId())
	if err != nil {
		return false, err
	}
	if err := s.addExternal(ctx, ns.GetId(), dirset.Set(c.Head.Written).Under(prefix)); err != nil {
		return false, err
	}
	return s.cfg.Queues.Forget(ctx, ns, prefix)
}

// findUse looks for the writers, dirty changes and unacknowledged losses that keep a prefix from being released.
func (s *Service) findUse(
	ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.ReleaseRequest,
) (*kvdv1.PrefixUse, error) {
	if s.hasWriters(ctx, req) {
		if !syncutil.Sleep(ctx, closeDelay) {
			return nil, ctx.Err()
		}
		if s.hasWriters(ctx, req) {
			return &kvdv1.PrefixUse{InUse: true}, nil
		}
	}
	return s.cfg.Queues.FindChanges(ctx, ns, req.GetPrefix())
}

// hasWriters asks all live nodes. The clients of one that does not answer count as cut off.
func (s *Service) hasWriters(ctx context.Context, req *kvdv1.ReleaseRequest) bool {
	if s.cfg.Sessions.HasWriter(req) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var found atomic.Bool
	var polls sync.WaitGroup
	for _, node := range s.cfg.Members.LivePeers() {
		polls.Go(func() {
			conn := s.cfg.Dialer.ConnTo(node)
			if use, _ := kvdv1.NewOwnershipClient(conn).FindWriters(ctx, req); use.GetInUse() {
				found.Store(true)
				cancel()
			}
		})
	}
	polls.Wait()
	return found.Load()
}

// FindWriters implements kvdv1.OwnershipServer.
func (s *Service) FindWriters(_ context.Context, req *kvdv1.ReleaseRequest) (*kvdv1.PrefixUse, error) {
	return &kvdv1.PrefixUse{InUse: s.cfg.Sessions.HasWriter(req)}, nil
}
