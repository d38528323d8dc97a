package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/internal/conn"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// holdInterval is how often an Export renews its hold: a request that the cluster keep the chunks
// of values that are replaced during the export. The interval is much shorter than the time after
// which the server discards a hold or an idle export.
const holdInterval = 30 * time.Second

func shardOf(c *kvdv1.BackupCluster, key []byte) uint32 {
	return layout.HashKey(c.GetHashSeed(), key).Shard(c.GetShards())
}

// startHold keeps the snapshot's large values readable until Close. A value that was replaced
// between the snapshot and this call is safe too, because the cluster keeps its chunks for a grace
// period.
func (e *Export) startHold(ctx context.Context) {
	e.hold(ctx)
	ctx, e.stopHold = context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		for syncutil.Sleep(ctx, holdInterval) && e.hold(ctx) {
		}
	}()
}

// hold keeps the export and the chunks of its large values from expiring. It returns false if the
// Client is closed. Other failures are ignored, because Chunk and Next detect any resulting loss.
func (e *Export) hold(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	r, err := e.a.pool.Get(e.addr)
	if err != nil {
		return false
	}
	shard := e.Shard.GetShard()
	_ = e.a.callLeader(ctx, "keep large values available for export", shard, rpcTimeout, func(ctx context.Context, r *conn.Remote) error {
		_, err := r.Uploads.Hold(ctx, &kvdv1.HoldUploadsRequest{Shard: shard})
		return conn.FromRPC(r.Addr, err)
	})
	// The node discards idle exports, and the caller reads no pages while it copies a large value.
	// Request an empty page to keep the export open.
	_, _ = r.Backup.ReadExport(ctx, &kvdv1.ReadExportRequest{
		ExportId: e.id, AfterNamespace: math.MaxUint32, AfterKey: []byte{0},
	})
	return true
}

// Chunk returns one chunk of an exported item that has a manifest. c must describe the exporting
// cluster. Chunk may be called concurrently with Next. It returns [ErrExportLost] if the chunk has
// been garbage-collected.
func (e *Export) Chunk(ctx context.Context, c *kvdv1.BackupCluster, it *kvdv1.BackupItem, index int64) ([]byte, error) {
	m, err := layout.DecodeManifest(it.GetValue())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", client.ErrIncompatible, err)
	}
	req := &kvdv1.GetRequest{NamespaceId: it.GetNamespaceId(), Key: layout.ChunkKey(m.ID, index)}
	var resp *kvdv1.GetResponse
	op := fmt.Sprintf("export key %q", it.GetKey())
	err = e.a.callLeader(ctx, op, shardOf(c, req.Key), pageTimeout, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.KV.Get(ctx, req)
		return conn.FromRPC(r.Addr, err)
	})
	if err == nil && !resp.GetFound() {
		err = fmt.Errorf("%s: chunk %d is missing: %w", op, index, ErrExportLost)
	}
	return resp.GetValue(), err
}

// ImportLarge is like Import for one value that is stored as chunks. If the key does not exist yet,
// the contents callback is called to write the value.
func (m *Importer) ImportLarge(
	ctx context.Context, it *kvdv1.BackupItem, contents func(io.Writer) error,
) (*kvdv1.ImportResponse, error) {
	op := fmt.Sprintf("restore key %q", it.GetKey())
	caller := func(ctx context.Context, key []byte, rpc upload.RPC) error {
		return m.a.callLeader(ctx, op, shardOf(m.cluster, key), pageTimeout, rpc)
	}
	u, err := upload.Begin(ctx, caller, &kvdv1.BeginUploadRequest{
		NamespaceId: it.GetNamespaceId(), Key: it.GetKey(), Precondition: &kvdv1.Precondition{IfAbsent: true},
	}, int(m.cluster.GetMaxInlineBytes()))
	switch {
	case errors.As(err, new(*upload.ConflictError)):
		// The key exists, so skip the upload. The call to Import below checks whether the existing
		// value has the length and digest in the item's manifest.
	case err != nil:
		return nil, err
	default:
		defer u.Abort()
		if err := contents(u); err != nil {
			return nil, err
		}
		manifest, err := u.Finish()
		if err != nil {
			return nil, err
		}
		if it, err = withManifest(it, manifest); err != nil {
			return nil, fmt.Errorf("%s: %w", op, err)
		}
	}
	return m.Import(ctx, shardOf(m.cluster, it.GetKey()), []*kvdv1.BackupItem{it})
}
