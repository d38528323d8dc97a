package revision

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/chunk"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/owner"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// detourTime is how long indexes are read through nodes after their replicas have not answered.
	detourTime = 30 * time.Second
	// parallelPages is the number of pages that one read asks nodes for at a time.
	parallelPages = 16
)

var errNotInReplicas = errors.New("the replicas lack the index")

// indexFile reads one index from its replicas. If they do not answer or lack it, it asks other nodes,
// which can also read the cluster's state in the bucket.
type indexFile struct {
	store    *Store
	id       uint64
	manifest atomic.Pointer[layout.Manifest] // nil if unknown; a successor cluster has another
}

func (f *indexFile) key() []byte { return layout.IndexKey(f.store.cluster.Namespace().ID, f.id) }

func (f *indexFile) Size(ctx context.Context) (size int64, err error) {
	fromReplicas := func(ctx context.Context) error {
		m, err := f.loadManifest(ctx)
		if err == nil {
			size = m.Size
		}
		return err
	}
	fromNodes := func() error {
		resp, err := f.readPage(ctx, 0, 0)
		size = resp.GetSize()
		return err
	}
	err = f.read(ctx, fromReplicas, fromNodes)
	return size, err
}

func (f *indexFile) Read(ctx context.Context, reads []index.Read) error {
	return f.read(ctx,
		func(ctx context.Context) error { return f.readReplicas(ctx, reads) },
		func() error { return f.readPages(ctx, reads) })
}

// read tries the replicas, unless they are not expected to answer, and then the nodes.
func (f *indexFile) read(ctx context.Context, fromReplicas func(context.Context) error, fromNodes func() error) error {
	s := f.store
	if s.outage.Load() != nil || s.cluster.Nanos() < s.detourUntil.Load() {
		return fromNodes()
	}
	brief, cancel := s.cluster.WithFallbackTimeout(ctx)
	defer cancel()
	switch err := fromReplicas(brief); {
	case errors.Is(err, errNotInReplicas):
		f.manifest.Store(nil)
	case unanswered(ctx, err):
		s.detourUntil.Store(s.cluster.Nanos() + int64(detourTime))
	default:
		return err
	}
	return fromNodes()
}

// loadManifest reads the index's manifest from any replica, unless it is known.
func (f *indexFile) loadManifest(ctx context.Context) (*layout.Manifest, error) {
	if m := f.manifest.Load(); m != nil {
		return m, nil
	}
	record, err := f.store.records.Get(ctx, f.key(), nil, read.Options{Consistency: read.Stale})
	if err != nil && !errors.Is(err, conn.ErrNotFound) {
		return nil, err
	}
	if record.Manifest == nil {
		return nil, errNotInReplicas
	}
	f.manifest.Store(record.Manifest)
	return record.Manifest, nil
}

func (f *indexFile) readReplicas(ctx context.Context, reads []index.Read) error {
	m, err := f.loadManifest(ctx)
	if err != nil {
		return err
	}
	key := f.key()
	ranges := make([]chunk.Range, len(reads))
	for i, r := range reads {
		ranges[i] = chunk.Range{Key: key, Manifest: m, Offset: r.Offset, Dst: r.Dst}
	}
	f.store.chunks.Read(ctx, ranges)
	for _, r := range ranges {
		if errors.Is(r.Err, conn.ErrChanged) || errors.Is(r.Err, conn.ErrCorrupt) {
			return errNotInReplicas
		}
		if r.Err != nil {
			return r.Err
		}
	}
	return nil
}

// readPages makes one request for each page that the reads touch.
func (f *indexFile) readPages(ctx context.Context, reads []index.Read) error {
	byPage := map[int64][]index.Read{}
	for _, r := range reads {
		for len(r.Dst) > 0 {
			page := r.Offset / layout.IndexPageSize
			n := min(int64(len(r.Dst)), (page+1)*layout.IndexPageSize-r.Offset)
			byPage[page] = append(byPage[page], index.Read{Offset: r.Offset, Dst: r.Dst[:n]})
			r = index.Read{Offset: r.Offset + n, Dst: r.Dst[n:]}
		}
	}
	var group errgroup.Group
	group.SetLimit(parallelPages)
	for _, parts := range byPage {
		start := parts[0].Offset
		end := start
		for _, p := range parts {
			start = min(start, p.Offset)
			end = max(end, p.Offset+int64(len(p.Dst)))
		}
		group.Go(func() error {
			resp, err := f.readPage(ctx, start, end-start)
			if err != nil {
				return err
			}
			for _, p := range parts {
				copy(p.Dst, resp.GetData()[p.Offset-start:])
			}
			return nil
		})
	}
	return group.Wait()
}

// readPage asks for a range within one page. All clients ask the same node, which caches the page.
func (f *indexFile) readPage(ctx context.Context, offset, length int64) (resp *kvdv1.ReadIndexResponse, err error) {
	cluster := f.store.cluster
	req := &kvdv1.ReadIndexRequest{NamespaceId: cluster.Namespace().ID, Index: f.id, Offset: offset, Length: length}
	name := fmt.Appendf(f.key(), "/%d", offset/layout.IndexPageSize)
	err = owner.Call(ctx, cluster, "read the listing", name, func(call *conn.CacheCall) (err error) {
		resp, err = call.ReadIndex(req)
		return err
	})
	if errors.Is(err, conn.ErrDamagedIndex) {
		return nil, fmt.Errorf("%w: %v", index.ErrDamaged, err)
	}
	return resp, err
}
