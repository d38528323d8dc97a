package admin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"time"

	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/conn"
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
// Client is closed. Other failures are ignored, because Span and Next detect any resulting loss.
func (e *Export) hold(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	r, err := e.a.pool.Get(e.addr)
	if err != nil {
		return false
	}
	shard := e.Shard.GetShard()
	_ = e.a.callLeader(ctx, "keep large values available for export", shard, rpcTimeout, func(
		ctx context.Context, r *conn.Remote,
	) error {
		_, err := r.Blobs.Hold(ctx, &kvdv1.HoldBlobsRequest{Shard: shard})
		return conn.FromRPC(r.Addr, err)
	})
	// The node discards idle exports, and the caller reads no pages while it copies a large value.
	// Request an empty page to keep the export open.
	_, _ = r.Backup.ReadExport(ctx, &kvdv1.ReadExportRequest{
		ExportId: e.id, AfterNamespace: math.MaxUint32, AfterKey: []byte{0},
	})
	return true
}

// A Span is the part of one chunk that holds consecutive bytes of a value, as its manifest describes it.
type Span struct {
	ID       [16]byte // of the value that the chunk was written for
	Index    int64    // of the chunk
	ChunkLen int      // length of the whole chunk
	Offset   int      // within the chunk
	Length   int
}

// Span returns one span of an exported item that has a manifest. c must describe the exporting
// cluster. Span may be called concurrently with Next.
//
// It returns [ErrExportLost] if the chunk has been garbage-collected, and [kvd.ErrCorrupt] if
// the value is damaged, so that a new export would fail in the same way.
func (e *Export) Span(
	ctx context.Context, c *kvdv1.BackupCluster, it *kvdv1.BackupItem, span Span,
) ([]byte, error) {
	op := fmt.Sprintf("export key %q", it.GetKey())
	chunkKey := layout.ChunkKey(span.ID, span.Index)
	var chunk *kvdv1.GetResponse
	err := e.a.callLeader(ctx, op, shardOf(c, chunkKey), pageTimeout, func(
		ctx context.Context, r *conn.Remote,
	) (err error) {
		chunk, err = r.KV.Get(ctx, &kvdv1.GetRequest{NamespaceId: it.GetNamespaceId(), Key: chunkKey})
		return conn.FromRPC(r.Addr, err)
	})
	if err != nil {
		return nil, err
	}
	if chunk.GetFound() {
		if len(chunk.GetValue()) != span.ChunkLen {
			return nil, fmt.Errorf("%s: %w: a chunk has %d bytes, want %d",
				op, kvd.ErrCorrupt, len(chunk.GetValue()), span.ChunkLen)
		}
		return chunk.GetValue()[span.Offset:][:span.Length], nil
	}
	// The cluster collects no chunk of a value that can still be held, even if its key has changed.
	m, err := layout.DecodeManifest(it.GetValue())
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %w", op, kvd.ErrCorrupt, err)
	}
	var held *kvdv1.BlobResponse
	err = e.a.callLeader(ctx, op, shardOf(c, it.GetKey()), rpcTimeout, func(
		ctx context.Context, r *conn.Remote,
	) (err error) {
		held, err = r.Blobs.HoldValue(ctx, &kvdv1.BlobRequest{
			NamespaceId: it.GetNamespaceId(), Key: it.GetKey(), Id: m.ID[:],
		})
		return conn.FromRPC(r.Addr, err)
	})
	if err != nil {
		return nil, err
	}
	if held.GetOutcome() == kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED {
		return nil, fmt.Errorf("%s: %w: one of its chunks was never stored or is lost", op, kvd.ErrCorrupt)
	}
	return nil, fmt.Errorf("%s: a chunk is missing: %w", op, ErrExportLost)
}

// ImportLarge is like Import for one value that is stored as chunks. The contents callback
// writes the value. It is not called if the key exists and the item's manifest has a digest.
func (m *Importer) ImportLarge(
	ctx context.Context, it *kvdv1.BackupItem, contents func(io.Writer) error,
) (*kvdv1.ImportResponse, error) {
	op := fmt.Sprintf("restore key %q", it.GetKey())
	blobs := &blob.Client{
		Namespace: it.GetNamespaceId(),
		MaxInline: int(m.cluster.GetMaxInlineBytes()),
		Window:    m.window,
		ShardOf:   func(key []byte) uint32 { return shardOf(m.cluster, key) },
		CallLeader: func(ctx context.Context, shard uint32, rpc blob.RPC) error {
			return m.a.callLeader(ctx, op, shard, pageTimeout, rpc)
		},
		CallTimeout: pageTimeout,
	}
	u, err := blobs.Begin(ctx, it.GetKey(), &kvdv1.Precondition{IfAbsent: true})
	switch {
	case errors.Is(err, kvd.ErrConflict):
		// The key exists, so write no blob. The call to Import below checks whether the existing
		// value has the length and digest in the item's manifest.
		if it, err = withDigest(it, contents); err != nil {
			return nil, fmt.Errorf("%s: %w", op, err)
		}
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

// withDigest returns an item whose manifest has a digest. If necessary it hashes the contents.
func withDigest(it *kvdv1.BackupItem, contents func(io.Writer) error) (*kvdv1.BackupItem, error) {
	m, err := layout.DecodeManifest(it.GetValue())
	if err != nil || m.Digest != [16]byte{} {
		return it, err
	}
	hash := xxh3.New()
	if err := contents(hash); err != nil {
		return nil, err
	}
	m.Digest = hash.Sum128().Bytes()
	return withManifest(it, m)
}
