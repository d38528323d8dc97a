package cleanup

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// # Evicting a URL
//
// Chunks are stored under hashes of their names and versions, so nobody knows which ones belong to a URL. An
// eviction therefore empties the caches of all namespaces that overlap it, and asks the origin nothing:
//
//  1. The leaders of their upload queues replace the clean values by stubs.
//  2. Every node stops caching the namespaces, and removes their chunks from memory and their files from disk.
//  3. Every node caches them again. Before step 2 has ended everywhere, it could get a chunk back from another.

// evictTimeout limits each of these steps.
const evictTimeout = 30 * time.Second

// EvictURL serves the request of that name. It leaves out the namespaces in which the caller has no right.
func (s *Service) EvictURL(ctx context.Context, req *kvdv1.EvictURLRequest) (*kvdv1.EvictURLResponse, error) {
	url, err := s.authorize(ctx, req.GetUrl())
	if err != nil {
		return nil, err
	}
	target, resolved := s.followLinks(url)
	namespaces, err := s.namespacesToEvict(ctx, []string{url, target}, req.GetForce())
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.EvictURLResponse{}
	erase := &kvdv1.EraseRequest{Id: rand.Uint64()}
	for _, ns := range namespaces {
		resp.Origins = append(resp.Origins, ns.GetOrigin())
		erase.NamespaceIds = append(erase.NamespaceIds, ns.GetId())
	}
	resp.Failures = s.evictValues(ctx, namespaces)
	resp.Failures = append(resp.Failures, s.eraseEverywhere(ctx, erase)...)
	if !resolved {
		resp.Failures = append(resp.Failures, "the target of any symbolic link in the URL: the file system does not answer")
	}
	return resp, nil
}

// authorize checks that the caller may evict a URL or a named namespace, and returns its canonical URL.
func (s *Service) authorize(ctx context.Context, target string) (string, error) {
	caller := auth.FromContext(ctx)
	if !objecturl.Is(target) {
		ns, err := caller.AuthorizeName(ctx, s.cfg.Meta, meta.RightWrite, target)
		if err == nil && ns.GetOrigin() == "" {
			return "", rpcerr.Invalid("namespace %s has no origin; name a URL such as s3://bucket/prefix", ns.GetName())
		}
		return ns.GetOrigin(), err
	}
	url, err := objecturl.ParseDir(target)
	if err != nil {
		return "", rpcerr.Invalid("%v", err)
	}
	covers := func(ns *kvdv1.NamespaceInfo) bool {
		return ns.GetOrigin() != "" && strings.HasPrefix(url, ns.GetOrigin()) && caller.Allows(meta.RightWrite, ns)
	}
	isGranted := caller.IsOperator() || caller.Token.GrantsURL(meta.RightWrite, url)
	if !isGranted && !slices.ContainsFunc(s.cfg.Meta.Namespaces.List(), covers) {
		return "", rpcerr.New(kvdv1.ErrorDetail_REASON_DENIED, "%v may not evict %s; ask an operator", caller, url)
	}
	return url, nil
}

// followLinks returns the target of a URL's symbolic links, whose namespace a client of the URL may have got. It
// returns the URL and false if the file system hangs.
func (s *Service) followLinks(url string) (string, bool) {
	resolved := make(chan string, 1)
	go func() { resolved <- origin.FollowLinks(s.cfg.Stores, url) }()
	select {
	case target := <-resolved:
		return target, true
	case <-time.After(meta.Timeout):
		return url, false
	}
}

func (s *Service) namespacesToEvict(ctx context.Context, urls []string, force bool) ([]*kvdv1.NamespaceInfo, error) {
	all, err := s.cfg.Meta.ListNamespaces(ctx)
	if err != nil {
		return nil, err
	}
	caller := auth.FromContext(ctx)
	var selected []*kvdv1.NamespaceInfo
	var wider []string
	for _, ns := range all {
		overlaps := slices.ContainsFunc(urls, func(url string) bool { return objecturl.Overlap(url, ns.GetOrigin()) })
		if ns.GetOrigin() == "" || !overlaps || !caller.Allows(meta.RightRead|meta.RightWrite, ns) {
			continue
		}
		if _, err := caller.AuthorizeID(ctx, s.cfg.Meta, meta.RightWrite, ns.GetId()); err != nil {
			return nil, err
		}
		selected = append(selected, ns)
		if !slices.ContainsFunc(urls, func(url string) bool { return strings.HasPrefix(ns.GetOrigin(), url) }) {
			wider = append(wider, ns.GetOrigin())
		}
	}
	if len(wider) > 0 && !force {
		return nil, rpcerr.Invalid("%s can only be evicted together with all of %s; add --force to do so",
			strings.TrimSuffix(urls[0], "/"), strings.Join(wider, " and "))
	}
	return selected, nil
}

func (s *Service) evictValues(ctx context.Context, namespaces []*kvdv1.NamespaceInfo) []string {
	ctx, cancel := context.WithTimeout(ctx, evictTimeout)
	defer cancel()
	failures := make([]string, len(namespaces))
	var calls errgroup.Group
	calls.SetLimit(concurrency)
	for i, ns := range namespaces {
		if !ns.HasQueue() {
			continue
		}
		calls.Go(func() error {
			req := &kvdv1.EvictRequest{NamespaceId: ns.GetId()}
			route := s.queueRoute(ns.GetId(), evictTimeout)
			_, err := router.Call(ctx, s.cfg.Router, route, kvdv1.WriteBack_Evict_FullMethodName, req, s.cfg.Queues.Evict)
			if err != nil {
				failures[i] = fmt.Sprintf("the files written to %s: %s", ns.GetOrigin(), rpcerr.Item(err).GetMessage())
			}
			return nil
		})
	}
	_ = calls.Wait() // The errors are in failures.
	return slices.DeleteFunc(failures, func(failure string) bool { return failure == "" })
}

func (s *Service) eraseEverywhere(ctx context.Context, req *kvdv1.EraseRequest) (failures []string) {
	var ids []uint64
	for _, node := range s.members() {
		ids = append(ids, node.GetNodeId())
	}
	_, erased := callNodes(ctx, s, ids, evictTimeout, kvdv1.Cleanup_Erase_FullMethodName, req, s.Erase)
	ctx = context.WithoutCancel(ctx)
	_, resumed := callNodes(ctx, s, ids, meta.Timeout, kvdv1.Cleanup_Resume_FullMethodName, req, s.Resume)
	for _, node := range s.members() {
		cause := "it has joined during the eviction"
		if i := slices.Index(ids, node.GetNodeId()); i >= 0 {
			err := cmp.Or(erased[i], resumed[i])
			if err == nil {
				continue
			}
			cause = rpcerr.Item(err).GetMessage()
		}
		failures = append(failures, fmt.Sprintf("node %d at %s: %s", node.GetNodeId(), node.GetAddress(), cause))
	}
	return failures
}

// members returns the nodes that have not been removed, whether or not they are running.
func (s *Service) members() []*kvdv1.NodeRecord {
	nodes, _ := s.cfg.Members.Nodes()
	return slices.DeleteFunc(slices.Clone(nodes), func(n *kvdv1.NodeRecord) bool { return n.GetState() == meta.Removed })
}

// Erase implements kvdv1.CleanupServer.
func (s *Service) Erase(ctx context.Context, req *kvdv1.EraseRequest) (*kvdv1.EraseResponse, error) {
	if err := s.awaitDrops(ctx); err != nil {
		return nil, err
	}
	err := s.cfg.Cache.Erase(ctx, req.GetId(), req.GetNamespaceIds(), s.cfg.Meta.Namespaces.Dropped, 2*evictTimeout)
	return &kvdv1.EraseResponse{}, err
}

// awaitDrops waits until this node knows which of its namespaces have been dropped. An eviction does not name
// those, so a node whose metadata lags would keep their files.
func (s *Service) awaitDrops(ctx context.Context) error {
	known := s.cfg.Meta.Namespaces.List()
	current, err := s.cfg.Meta.ListNamespaces(ctx)
	if err != nil {
		return err
	}
	exists := map[uint32]bool{}
	for _, ns := range current {
		exists[ns.GetId()] = true
	}
	isOutdated := func(ns *kvdv1.NamespaceInfo) bool {
		return !exists[ns.GetId()] && !s.cfg.Meta.Namespaces.Dropped(ns.GetId())
	}
	return s.cfg.Meta.Await(ctx, func() bool { return !slices.ContainsFunc(known, isOutdated) })
}

// Resume implements kvdv1.CleanupServer.
func (s *Service) Resume(_ context.Context, req *kvdv1.EraseRequest) (*kvdv1.EraseResponse, error) {
	return &kvdv1.EraseResponse{}, s.cfg.Cache.Resume(req.GetId())
}
