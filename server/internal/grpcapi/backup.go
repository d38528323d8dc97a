package grpcapi

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/access/admission"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// MaxExports limits the open backup exports of a node, because each holds files and memory in
	// the storage engine.
	MaxExports = 16
	// ExportIdleTimeout is how long an unused backup export stays open.
	ExportIdleTimeout = 2 * time.Minute
	// A page of a backup export ends once it holds exportPageBytes of keys and values or
	// exportPageItems items.
	exportPageBytes = 1 << 20
	exportPageItems = 1 << 14
)

// backupService implements kvdv1.BackupServer.
type backupService struct {
	kvdv1.UnimplementedBackupServer
	*Server
	mu struct {
		sync.Mutex
		open   map[uint64]*export
		closed bool
	}
}

// export is a snapshot of a shard that a client reads page by page.
type export struct {
	owner string
	used  time.Time // guarded by backupService.mu
	mu    struct {
		sync.Mutex
		snap *engine.Snapshot // nil once closed
	}
}

func newBackupService(s *Server) *backupService {
	b := &backupService{Server: s}
	b.mu.open = map[uint64]*export{}
	s.cfg.Life.Go(b.sweep)
	return b
}

// sweep closes idle exports periodically, and all exports when ctx is canceled.
func (b *backupService) sweep(ctx context.Context) {
	clock.Every(ctx, b.cfg.Clock, ExportIdleTimeout/8, func() {
		now := b.cfg.Clock.Now()
		b.drop(false, func(_ uint64, x *export) bool { return now.Sub(x.used) >= ExportIdleTimeout })
	})
	b.drop(true, func(uint64, *export) bool { return true })
}

// drop closes the backup exports for which f returns true. If last is true, no new exports are
// accepted afterward.
func (b *backupService) drop(last bool, f func(id uint64, x *export) bool) {
	var dropped []*export
	b.mu.Lock()
	b.mu.closed = b.mu.closed || last
	for id, x := range b.mu.open {
		if f(id, x) {
			delete(b.mu.open, id)
			dropped = append(dropped, x)
		}
	}
	b.mu.Unlock()
	for _, x := range dropped {
		if err := x.close(); err != nil {
			b.cfg.Logger.Warn("failed to close backup export", "err", err)
		}
	}
}

func (x *export) close() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.snap == nil {
		return nil
	}
	snap := x.mu.snap
	x.mu.snap = nil
	return snap.Close()
}

// add takes ownership of snap and returns its export ID. On error, it closes snap.
func (b *backupService) add(snap *engine.Snapshot, owner string) (uint64, error) {
	x := &export{owner: owner, used: b.cfg.Clock.Now()}
	x.mu.snap = snap
	b.mu.Lock()
	defer b.mu.Unlock()
	var err error
	switch {
	case b.mu.closed:
		err = rpcerr.ErrShuttingDown
	case len(b.mu.open) >= MaxExports:
		err = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 500*time.Millisecond,
			"node has reached its limit of %d open exports; retry when another backup has finished", MaxExports)
	}
	if err != nil {
		return 0, errors.Join(err, x.close())
	}
	id := rand.Uint64() | 1 // never 0
	for b.mu.open[id] != nil {
		id += 2
	}
	b.mu.open[id] = x
	return id, nil
}

// get returns the export with the given ID, provided that c is the caller that opened it.
func (b *backupService) get(id uint64, c auth.Principal) (*export, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	x := b.mu.open[id]
	if x == nil || x.owner != c.Owner() {
		return nil, errExportGone
	}
	x.used = b.cfg.Clock.Now()
	return x, nil
}

var errExportGone = rpcerr.New(kvdv1.ErrorDetail_REASON_SESSION_CLOSED,
	"backup export does not exist or was closed; open a new one")

// OpenExport implements kvdv1.BackupServer.
func (b *backupService) OpenExport(
	ctx context.Context, req *kvdv1.OpenExportRequest,
) (*kvdv1.OpenExportResponse, error) {
	if req.GetShard() == 0 {
		return b.exportCluster(ctx)
	}
	if r := b.backend().Replicas.Get(req.GetShard()); r != nil && b.backend().Quotas.Purging(r) {
		return nil, rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_NOT_READY, 500*time.Millisecond,
			"shard %d is still deleting the keys of a dropped namespace; retry later", r.Number)
	}
	snap, err := b.backend().KV.Snapshot(ctx, auth.FromContext(ctx), req.GetShard())
	if err != nil {
		return nil, err
	}
	stored, hasBlobs, err := fsm.ExportMeta(snap)
	if err != nil {
		return nil, rpcerr.FromEngine(errors.Join(err, snap.Close()))
	}
	id, err := b.add(snap, auth.FromContext(ctx).Owner())
	if err != nil {
		return nil, err
	}
	return &kvdv1.OpenExportResponse{ExportId: id, NeedsHold: hasBlobs, Shard: &kvdv1.BackupShard{
		Shard: req.GetShard(),
		Index: stored.Applied,
		Term:  stored.AppliedTerm,
		Keys:  stored.Keys,
		Bytes: stored.Bytes,
	}}, nil
}

// exportCluster returns a consistent snapshot of the namespaces and tokens.
func (b *backupService) exportCluster(ctx context.Context) (resp *kvdv1.OpenExportResponse, err error) {
	c, err := b.backend().Meta.Export(ctx)
	if err != nil {
		return nil, err
	}
	m := b.cfg.Members.Spec()
	c.ClusterId = m.GetClusterId()
	c.HashSeed = m.GetHashSeed()
	c.Shards = m.GetShards()
	c.Version = b.cfg.Version
	c.MaxInlineBytes = uint64(b.cfg.MaxInlineBytes)
	return &kvdv1.OpenExportResponse{Shard: &kvdv1.BackupShard{Index: c.GetIndex(), Term: c.GetTerm()}, Cluster: c}, nil
}

// ReadExport implements kvdv1.BackupServer.
func (b *backupService) ReadExport(
	ctx context.Context, req *kvdv1.ReadExportRequest,
) (*kvdv1.ReadExportResponse, error) {
	release, err := b.cfg.Limiter.Acquire(auth.FromContext(ctx).Account(), admission.Request(exportPageBytes))
	if err != nil {
		return nil, err
	}
	defer release()
	x, err := b.get(req.GetExportId(), auth.FromContext(ctx))
	if err != nil {
		return nil, err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.mu.snap == nil {
		return nil, errExportGone
	}
	var after *engine.Position
	if len(req.GetAfterKey()) > 0 {
		after = &engine.Position{Namespace: req.GetAfterNamespace(), Key: req.GetAfterKey()}
	}
	r, size := &kvdv1.ReadExportResponse{}, 0
	err = scanWithoutChunks(x.mu.snap, after, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
		if size >= exportPageBytes || len(r.Items) == exportPageItems {
			r.More = true
			return false, nil
		}
		size += len(key) + len(v.Data) + len(v.Attributes)
		r.Items = append(r.Items, &kvdv1.BackupItem{
			NamespaceId:    namespace,
			Key:            bytes.Clone(key),
			Value:          bytes.Clone(v.Data),
			ExpiresUnixMs:  v.Expiry,
			Manifest:       v.Flags&layout.FlagManifest != 0,
			Attributes:     bytes.Clone(v.Attributes),
			ModifiedUnixMs: v.ModTime,
		})
		return true, ctx.Err()
	})
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return r, nil
}

// scanWithoutChunks is like snap.KeyValues, but skips three kinds of keys. The first is the chunks
// into which large values are split, which sort last in each namespace. The second is the records
// of objects that clients wrote for upload to a bucket. Restoring those records would upload the
// objects again, out of order, and could overwrite newer data. The third is all keys of the namespaces
// that evict.
func scanWithoutChunks(
	snap *engine.Snapshot, after *engine.Position, f func(uint32, []byte, engine.Value) (bool, error),
) (err error) {
	for more := true; more && err == nil; {
		more = false
		err = snap.KeyValues(after, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
			if layout.IsChunkKey(key) || v.Flags&layout.FlagEvictable != 0 {
				after = &engine.Position{Namespace: namespace + 1}
				more = true
				return false, nil
			}
			if layout.IsWriteBackKey(key) {
				return true, nil
			}
			return f(namespace, key, v)
		})
	}
	return err
}

// CloseExport implements kvdv1.BackupServer.
func (b *backupService) CloseExport(
	ctx context.Context, req *kvdv1.CloseExportRequest,
) (*kvdv1.CloseExportResponse, error) {
	if _, err := b.get(req.GetExportId(), auth.FromContext(ctx)); err != nil {
		return &kvdv1.CloseExportResponse{}, nil // already closed
	}
	b.drop(false, func(id uint64, _ *export) bool { return id == req.GetExportId() })
	return &kvdv1.CloseExportResponse{}, nil
}

// Import implements kvdv1.BackupServer.
func (b *backupService) Import(ctx context.Context, req *kvdv1.ImportRequest) (*kvdv1.ImportResponse, error) {
	return b.backend().KV.Import(ctx, auth.FromContext(ctx), req)
}

// ImportCluster implements kvdv1.BackupServer.
func (b *backupService) ImportCluster(
	ctx context.Context, req *kvdv1.ImportClusterRequest,
) (*kvdv1.ImportClusterResponse, error) {
	for _, ns := range req.GetNamespaces() {
		if err := b.backend().State.CheckOrigin(ns); err != nil {
			return nil, err
		}
	}
	return applyChange(ctx, b.Server, true, req, b.backend().Meta.Import)
}
