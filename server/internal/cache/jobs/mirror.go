package jobs

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

const (
	syncInterval = time.Second
	// mirrorReadsWindow is how long ReadWithoutQuorum lists a namespace after a call of GetCatalog
	// for it. A client that finds no Raft quorum makes that call to some node every few seconds.
	mirrorReadsWindow = 15 * time.Second
)

// syncMirror keeps this node's duplicate of all namespaces' catalogs current until ctx is done.
func (s *Service) syncMirror(ctx context.Context) {
	for running := true; running; {
		var ids []uint32
		for _, ns := range s.cfg.Namespaces.List() {
			if ns.GetOrigin() != "" {
				ids = append(ids, ns.GetId())
			}
		}
		if err := s.cfg.Catalogs.SyncMirror(ctx, ids); err != nil {
			s.cfg.Logger.Warn("failed to save the mirror of catalogs; will retry", "err", err)
		}
		running = syncutil.Sleep(ctx, syncInterval)
	}
}

// ExchangeCatalogs implements kvdv1.RevisionsServer.
func (s *Service) ExchangeCatalogs(_ context.Context, req *kvdv1.CatalogExchange) (*kvdv1.CatalogExchange, error) {
	return s.cfg.Catalogs.Mirror.Exchange(req), nil
}

// GetCatalog implements kvdv1.RevisionsServer. It answers from this node's possibly outdated
// duplicate of the catalog, for clients that find no quorum.
func (s *Service) GetCatalog(ctx context.Context, req *kvdv1.GetCatalogRequest) (*kvdv1.GetCatalogResponse, error) {
	ns, err := s.authorize(ctx, meta.RightRead, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	c, ok := s.cfg.Catalogs.Mirror.Get(ns.GetId())
	if !ok {
		return nil, rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"the node has not yet received the catalog of %s; see kvctl cluster health", objecturl.Describe(ns.GetName()))
	}
	s.mirrorReads.record(ns.GetName())
	if c.Head.Version < req.GetMinVersion() {
		return &kvdv1.GetCatalogResponse{}, nil
	}
	return &kvdv1.GetCatalogResponse{Catalog: c.Catalog}, nil
}

// ReadWithoutQuorum returns the names of the namespaces whose clients have recently found no
// quorum, and read this node's duplicate of the catalog instead.
func (s *Service) ReadWithoutQuorum() []string { return s.mirrorReads.recent() }

// mirrorReads records when a client last asked for each namespace's catalog.
type mirrorReads struct {
	mu   sync.Mutex
	last map[string]time.Time
}

func (r *mirrorReads) record(namespace string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.last == nil {
		r.last = map[string]time.Time{}
	}
	r.last[namespace] = time.Now()
}

func (r *mirrorReads) recent() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.last, func(_ string, last time.Time) bool { return time.Since(last) > mirrorReadsWindow })
	return slices.Sorted(maps.Keys(r.last))
}
