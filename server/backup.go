package server

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	// maxExports limits the open exports of a node, because each pins files and memory in the
	// engine.
	maxExports = 16
	// exportIdle is how long an unused export stays open.
	exportIdle = 2 * time.Minute
	// A page ends once it holds exportPageBytes of keys and values or exportPageItems items.
	exportPageBytes = 1 << 20
	exportPageItems = 1 << 14
	// maxImportItems of one call; importing is how many of them are proposed at once.
	maxImportItems = 1 << 14
	importing      = 128
)

// backupService implements kvdv1.BackupServer.
type backupService struct {
	kvdv1.UnimplementedBackupServer
	n  *Node
	mu struct {
		sync.Mutex
		open   map[uint64]*export
		closed bool
	}
}

// export is a snapshot of a shard that a client reads page by page.
type export struct {
	owner string
	used  time.Time // guarded by backups.mu
	mu    struct {
		sync.Mutex
		snap *engine.Snapshot // nil once closed
	}
}

// newBackups returns the service; what it keeps is given up when the node stops.
func newBackups(n *Node) *backupService {
	b := &backupService{n: n}
	b.mu.open = map[uint64]*export{}
	n.life.Go(b.sweep)
	return b
}

// sweep closes idle exports periodically, and all exports when ctx is canceled.
func (b *backupService) sweep(ctx context.Context) {
	tick := b.n.cfg.Clock.NewTicker(exportIdle / 8)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-tick.C():
			now := b.n.cfg.Clock.Now()
			b.drop(false, func(_ uint64, x *export) bool { return now.Sub(x.used) >= exportIdle })
		case <-ctx.Done():
		}
	}
	b.drop(true, func(uint64, *export) bool { return true })
}

// drop closes the exports selected by f. If last is set, no new exports are accepted afterward.
func (b *backupService) drop(last bool, f func(id uint64, x *export) bool) {
	var gone []*export
	b.mu.Lock()
	b.mu.closed = b.mu.closed || last
	for id, x := range b.mu.open {
		if f(id, x) {
			delete(b.mu.open, id)
			gone = append(gone, x)
		}
	}
	b.mu.Unlock()
	for _, x := range gone {
		if err := x.close(); err != nil {
			b.n.log.Warn("failed to close backup export", "err", err)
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
	x := &export{owner: owner, used: b.n.cfg.Clock.Now()}
	x.mu.snap = snap
	b.mu.Lock()
	defer b.mu.Unlock()
	var err error
	switch {
	case b.mu.closed:
		err = rpcerr.ErrShuttingDown
	case len(b.mu.open) >= maxExports:
		err = rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, 500*time.Millisecond, "node %d has reached its limit of %d open exports; retry when another backup has finished", b.n.id(), maxExports)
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

// get returns an export to the caller that opened it.
func (b *backupService) get(id uint64, c *caller) (*export, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	x := b.mu.open[id]
	if x == nil || x.owner != c.owner() {
		return nil, errExportGone
	}
	x.used = b.n.cfg.Clock.Now()
	return x, nil
}

var errExportGone = rpcerr.New(kvdv1.ErrorDetail_REASON_SESSION_CLOSED, "export does not exist or was closed; open a new one")

// OpenExport implements kvdv1.BackupServer.
func (b *backupService) OpenExport(ctx context.Context, req *kvdv1.OpenExportRequest) (*kvdv1.OpenExportResponse, error) {
	n := b.n
	if !n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	if req.GetShard() == 0 {
		return b.exportCluster(ctx)
	}
	sh, g, err := n.replicaOf(req.GetShard())
	if err != nil {
		return nil, err
	}
	term, err := n.readBarrier(ctx, sh, g, kvdv1.Consistency_CONSISTENCY_LINEARIZABLE, 0)
	if err != nil {
		return nil, err
	}
	snap, err := sh.Store.OpenSnapshot()
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if err := stillServed(sh, g, term); err != nil {
		return nil, errors.Join(err, snap.Close())
	}
	stored := snap.Meta()
	id, err := b.add(snap, callerOf(ctx).owner())
	if err != nil {
		return nil, err
	}
	return &kvdv1.OpenExportResponse{ExportId: id, Shard: &kvdv1.BackupShard{
		Shard: req.GetShard(), Index: stored.Applied, Term: stored.AppliedTerm, Keys: stored.Keys, Bytes: stored.Bytes,
	}}, nil
}

// exportCluster returns a consistent snapshot of the namespaces and tokens.
func (b *backupService) exportCluster(ctx context.Context) (resp *kvdv1.OpenExportResponse, err error) {
	c, err := b.n.metaClient.Export(ctx)
	if err != nil {
		return nil, err
	}
	m := b.n.identity.Load().Manifest
	c.ClusterId, c.HashSeed, c.Shards = m.GetClusterId(), m.GetHashSeed(), m.GetShards()
	c.Version, c.MaxValueBytes = b.n.cfg.Version, uint64(b.n.cfg.MaxValueBytes)
	return &kvdv1.OpenExportResponse{Shard: &kvdv1.BackupShard{Index: c.GetIndex(), Term: c.GetTerm()}, Cluster: c}, nil
}

// ReadExport implements kvdv1.BackupServer.
func (b *backupService) ReadExport(ctx context.Context, req *kvdv1.ReadExportRequest) (*kvdv1.ReadExportResponse, error) {
	x, err := b.get(req.GetExportId(), callerOf(ctx))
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
	err = x.mu.snap.KeyValues(after, func(namespace uint32, key []byte, v engine.Value) (bool, error) {
		if size >= exportPageBytes || len(r.Items) == exportPageItems {
			r.More = true
			return false, nil
		}
		size += len(key) + len(v.Data)
		r.Items = append(r.Items, &kvdv1.BackupItem{
			NamespaceId: namespace, Key: append([]byte(nil), key...), Value: append([]byte(nil), v.Data...), ExpiresUnixMs: v.Expiry,
		})
		return true, ctx.Err()
	})
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return r, nil
}

// CloseExport implements kvdv1.BackupServer.
func (b *backupService) CloseExport(ctx context.Context, req *kvdv1.CloseExportRequest) (*kvdv1.CloseExportResponse, error) {
	if _, err := b.get(req.GetExportId(), callerOf(ctx)); err != nil {
		return &kvdv1.CloseExportResponse{}, nil // already closed
	}
	b.drop(false, func(id uint64, _ *export) bool { return id == req.GetExportId() })
	return &kvdv1.CloseExportResponse{}, nil
}

// Import implements kvdv1.BackupServer.
func (b *backupService) Import(ctx context.Context, req *kvdv1.ImportRequest) (*kvdv1.ImportResponse, error) {
	n := b.n
	if len(req.GetItems()) > maxImportItems {
		return nil, rpcerr.Invalid("%d keys in one call: want at most %d", len(req.GetItems()), maxImportItems)
	}
	// All are looked at before the first is put.
	infos := map[uint32]*kvdv1.NamespaceInfo{}
	for _, it := range req.GetItems() {
		ns, err := n.checkWrite(ctx, it.GetNamespaceId(), it.GetKey(), nil, nil)
		if err != nil {
			return nil, err
		}
		if err := n.checkValue(it.GetValue()); err != nil {
			return nil, err
		}
		infos[it.GetNamespaceId()] = ns
	}
	var mu sync.Mutex
	r := &kvdv1.ImportResponse{}
	var puts errgroup.Group
	puts.SetLimit(importing)
	for _, it := range req.GetItems() {
		puts.Go(func() error {
			count, err := n.importItem(ctx, infos[it.GetNamespaceId()], it)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				*count(r)++
			}
			return err
		})
	}
	// The first error; what was put stays put, and is found to be the same next time.
	if err := puts.Wait(); err != nil {
		return nil, err
	}
	return r, nil
}

func importedApplied(r *kvdv1.ImportResponse) *uint64 { return &r.Applied }
func importedSame(r *kvdv1.ImportResponse) *uint64    { return &r.Identical }
func importedOther(r *kvdv1.ImportResponse) *uint64   { return &r.Conflicting }
func importedExpired(r *kvdv1.ImportResponse) *uint64 { return &r.Expired }

// importItem puts one key, if it is absent, and tells what to count.
func (n *Node) importItem(ctx context.Context, ns *kvdv1.NamespaceInfo, it *kvdv1.BackupItem) (func(*kvdv1.ImportResponse) *uint64, error) {
	now := n.cfg.Clock.Now().UnixMilli()
	if e := it.GetExpiresUnixMs(); e != 0 && e <= now {
		return importedExpired, nil
	}
	op := &kvdv1.PutOp{
		NamespaceId: ns.GetId(), Key: it.GetKey(), Value: it.GetValue(), Precondition: &kvdv1.Precondition{IfAbsent: true},
		ExpiresUnixMs: it.GetExpiresUnixMs(), Immutable: ns.GetImmutable(), Owner: callerOf(ctx).owner(),
	}
	w, err := n.write(ctx, it.GetKey(), &kvdv1.Command{LeaderUnixMs: now, Op: &kvdv1.Command_Put{Put: op}})
	if err != nil {
		return nil, err
	}
	if w.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return importedApplied, nil
	}
	sh, _, err := n.replica(it.GetKey())
	if err != nil {
		return nil, err
	}
	// What was applied with the answer is in the engine.
	v, ok, err := sh.Store.Get(ns.GetId(), it.GetKey())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if ok && string(v.Data) == string(it.GetValue()) && v.Expiry == it.GetExpiresUnixMs() {
		return importedSame, nil
	}
	return importedOther, nil
}

// checkValue refuses a value that is too large.
func (n *Node) checkValue(value []byte) error {
	if len(value) > n.cfg.MaxValueBytes {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_VALUE_TOO_LARGE, "the value has %d bytes, the limit is %d: split it, or raise max-value-bytes on every node", len(value), n.cfg.MaxValueBytes)
	}
	return nil
}

// ImportCluster implements kvdv1.BackupServer.
func (b *backupService) ImportCluster(ctx context.Context, req *kvdv1.ImportClusterRequest) (*kvdv1.ImportClusterResponse, error) {
	if !b.n.life.Ready() {
		return nil, rpcerr.ErrStarting
	}
	return b.n.metaClient.Import(ctx, req)
}
