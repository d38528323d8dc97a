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
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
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
	// maxPrefixes is the number of prefixes from which a namespace prefers to acquire their ancestors. That
	// keeps nobody out, because any part of a prefix can be released.
	maxPrefixes = 128
)

var errChanging = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 10*time.Millisecond,
	"the directory is being prepared for writing")

func holds(ns *kvdv1.NamespaceInfo, dir string) bool {
	return meta.OwnsAll(ns, dir) && !meta.IsReleasing(ns, dir)
}

// Acquire makes a namespace the owner of all keys under a directory. It needs no quorum if that is so already.
func (s *Service) Acquire(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	result := s.acquiring.DoChan(fmt.Sprint(ns.GetId(), " ", dir), func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), acquireTimeout)
		defer cancel()
		return nil, s.acquireOrWiden(ctx, ns, dir)
	})
	select {
	case done := <-result:
		return notProposed(done.Err)
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *Service) acquireOrWiden(ctx context.Context, ns *kvdv1.NamespaceInfo, dir string) error {
	all := s.cfg.Meta.LatestList(ctx)
	ns = current(all, ns)
	if holds(ns, dir) {
		return nil
	}
	if err := s.cfg.State.CheckChange(); err != nil {
		return err
	}
	if len(ns.GetOwnership().GetPrefixes()) >= maxPrefixes {
		parent := commonAncestor(ns, dir)
		if len(meta.OtherOwners(all, ns, parent)) == 0 && s.acquire(ctx, all, ns, parent) == nil {
			return nil
		}
	}
	return s.acquire(ctx, all, ns, dir)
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

func (s *Service) acquire(ctx context.Context, all []*kvdv1.NamespaceInfo, ns *kvdv1.NamespaceInfo, dir string) error {
	for _, owner := range meta.OtherOwners(all, ns, dir) {
		route := router.Route{Shard: s.shardOf(owner.GetNamespaceId())}
		use, err := router.Call(ctx, s.cfg.Router, route, kvdv1.Ownership_Release_FullMethodName, owner, s.Release)
		if err != nil {
			return err
		}
		if use.GetInUse() {
			// The message does not say what is in the way, which may belong to another tenant.
			return rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED,
				"%s%s is being written under another grant; write elsewhere, or wait until that job has ended "+
					"and kvctl flush succeeds for this URL", ns.GetOrigin(), dir)
		}
	}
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
	isApplied := func() bool { return meta.OwnsAll(s.cfg.Meta.Namespaces.ByID(ns.GetId()), dir) }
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
func (s *Service) Release(ctx context.Context, req *kvdv1.NamespacePrefix) (*kvdv1.PrefixUse, error) {
	ns, err := s.cfg.Meta.NamespaceByID(ctx, req.GetNamespaceId())
	if isDropped(err) {
		return &kvdv1.PrefixUse{}, nil
	}
	if err != nil {
		return nil, err
	}
	// Looking first keeps a request that will be refused from disturbing the prefix's writers.
	if idle, err := s.isIdle(ctx, ns, req); !idle {
		return &kvdv1.PrefixUse{InUse: true}, err
	}
	released, err := s.release(ctx, ns, req)
	return &kvdv1.PrefixUse{InUse: !released}, err
}

func (s *Service) release(ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.NamespacePrefix) (bool, error) {
	g := s.gateOf(ns.GetId())
	if err := g.releasing.Acquire(ctx, 1); err != nil {
		return false, err
	}
	defer g.releasing.Release(1)
	if !meta.OwnsAny(s.cfg.Meta.Latest(ctx, ns), req.GetPrefix()) {
		return true, nil
	}
	op := &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_BEGIN_RELEASE,
		NamespaceId: ns.GetId(),
		Prefix:      req.GetPrefix(),
		ReleaseId:   rand.Uint64() | 1,
	}
	if _, err := s.Change(ctx, op); err != nil {
		return false, err
	}
	hasBegun := func() bool {
		return s.cfg.Meta.Namespaces.ByID(ns.GetId()).GetOwnership().GetReleaseId() == op.GetReleaseId()
	}
	if err := s.cfg.Meta.Await(ctx, hasBegun); err != nil {
		return false, err
	}
	if err := g.writes.Acquire(ctx, allWrites); err != nil {
		return false, err
	}
	g.writes.Release(allWrites)
	if idle, err := s.isIdle(ctx, ns, req); !idle {
		return false, err
	}
	if unlocked, err := s.cfg.Shards.RevokeLocks(ctx, ns.GetId(), req.GetPrefix()); !unlocked {
		return false, err
	}
	if forgotten, err := s.forget(ctx, ns, req.GetPrefix()); !forgotten {
		return false, err
	}
	resp, err := s.Change(ctx, &kvdv1.OwnershipOp{
		Action:      kvdv1.OwnershipOp_ACTION_FINISH_RELEASE,
		NamespaceId: ns.GetId(),
		ReleaseId:   op.GetReleaseId(),
	})
	return resp.GetApplied(), err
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

// isIdle reports whether a prefix has no dirty changes, unacknowledged losses or writers.
func (s *Service) isIdle(ctx context.Context, ns *kvdv1.NamespaceInfo, req *kvdv1.NamespacePrefix) (bool, error) {
	if clean, err := s.cfg.Queues.IsClean(ctx, ns, req.GetPrefix()); !clean {
		return false, err
	}
	if !s.hasWriters(ctx, req) {
		return true, nil
	}
	if !syncutil.Sleep(ctx, closeDelay) {
		return false, ctx.Err()
	}
	return !s.hasWriters(ctx, req), nil
}

// hasWriters asks all live nodes. The clients of one that does not answer count as cut off.
func (s *Service) hasWriters(ctx context.Context, req *kvdv1.NamespacePrefix) bool {
	if s.cfg.Sessions.HasWriter(req.GetNamespaceId(), req.GetPrefix()) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var found atomic.Bool
	var polls sync.WaitGroup
	for _, node := range s.cfg.Members.LivePeers() {
		polls.Go(func() {
			conn, err := s.cfg.Dialer.ConnTo(raft.NodeID(node))
			if err != nil {
				return
			}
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
func (s *Service) FindWriters(_ context.Context, req *kvdv1.NamespacePrefix) (*kvdv1.PrefixUse, error) {
	return &kvdv1.PrefixUse{InUse: s.cfg.Sessions.HasWriter(req.GetNamespaceId(), req.GetPrefix())}, nil
}
