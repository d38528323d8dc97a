package revision

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sync/singleflight"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
	"github.com/kvd-io/kvd/server/internal/cache/readthrough"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	syncInterval = time.Second
	// mirrorReadsWindow is how long ReadWithoutQuorum lists a namespace after a call of GetCatalog
	// for it. A client that finds no Raft quorum makes that call to some node every few seconds.
	mirrorReadsWindow = 15 * time.Second
	// maxPages limits each node's cache of listing index pages to 16 MiB. Clients spread the pages
	// over the nodes, and cache them too.
	maxPages = 64
	// pageTimeout limits the read of a page of a listing index, which several clients may be
	// waiting for.
	pageTimeout = 30 * time.Second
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
			"the node has not yet received the catalog of namespace %s; see kvctl cluster health", ns.GetName())
	}
	s.mirrorReads.record(ns.GetName())
	if c.Head.Edition < req.GetMinEdition() {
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

// ReadIndex implements kvdv1.RevisionsServer.
func (s *Service) ReadIndex(req *kvdv1.ReadIndexRequest, stream kvdv1.Revisions_ReadIndexServer) error {
	ctx := stream.Context()
	if _, err := s.authorize(ctx, meta.RightRead, req.GetNamespaceId()); err != nil {
		return err
	}
	offset := req.GetOffset() % layout.IndexPageSize
	if req.GetOffset() < 0 || req.GetLength() < 0 || req.GetLength() > layout.IndexPageSize-offset {
		return rpcerr.Invalid("a range of an index must lie within one page of %d bytes", layout.IndexPageSize)
	}
	id := pageID{req.GetNamespaceId(), req.GetIndex(), req.GetOffset() - offset}
	var p *page
	var err error
	readthrough.WithHeartbeats(stream, nil, func() { p, err = s.pages.get(ctx, id, s.readPage) })
	if err == nil && offset+req.GetLength() > int64(len(p.data)) {
		err = fmt.Errorf("%w: it is too short", index.ErrDamaged)
	}
	switch {
	case errors.Is(err, index.ErrDamaged):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_DAMAGED_INDEX, "%v", err)
	case err != nil:
		// A client retries REASON_NOT_READY on another node. That node may be able to read the
		// listing index, either from a shard's replica or from the bucket in which it is saved.
		return rpcerr.New(kvdv1.ErrorDetail_REASON_NOT_READY,
			"read an index: %s; start a server that has a replica, or see kvctl cluster health", rpcerr.Item(err).GetMessage())
	}
	return stream.Send(&kvdv1.ReadIndexResponse{Done: true, Size: p.indexSize, Data: p.data[offset:][:req.GetLength()]})
}

func (s *Service) readPage(id pageID) (*page, error) {
	ctx, cancel := context.WithTimeout(s.cfg.Life.Context(), pageTimeout)
	defer cancel()
	file := s.cfg.Catalogs.OpenIndex(id.namespace, id.index)
	size, err := file.Size(ctx)
	if err != nil {
		return nil, err
	}
	if id.offset >= size {
		return nil, fmt.Errorf("%w: it is too short", index.ErrDamaged)
	}
	p := &page{indexSize: size, data: make([]byte, min(size-id.offset, layout.IndexPageSize))}
	return p, file.Read(ctx, []index.Read{{Offset: id.offset, Dst: p.data}})
}

type pageID struct {
	namespace uint32
	index     uint64
	offset    int64
}

// A page is an immutable part of a listing index.
type page struct {
	indexSize int64
	data      []byte
}

// indexPages caches the pages of listing indexes that were used last.
type indexPages struct {
	loading singleflight.Group
	recent  *lru.Cache[pageID, *page]
}

func newIndexPages() *indexPages {
	recent, _ := lru.New[pageID, *page](maxPages) // the size is positive
	return &indexPages{recent: recent}
}

// get returns a page. Concurrent callers share one call of load.
func (c *indexPages) get(ctx context.Context, id pageID, load func(pageID) (*page, error)) (*page, error) {
	if p, ok := c.recent.Get(id); ok {
		return p, nil
	}
	loaded := c.loading.DoChan(fmt.Sprint(id), func() (any, error) {
		p, err := load(id)
		if err == nil {
			c.recent.Add(id, p)
		}
		return p, err
	})
	select {
	case r := <-loaded:
		return r.Val.(*page), r.Err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
