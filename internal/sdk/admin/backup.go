package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/write"
)

// ErrExportLost means that the node serving an export has discarded it or is unreachable. The
// caller must open a new export and start over. It wraps [kvd.ErrUnavailable].
var ErrExportLost = fmt.Errorf("export lost: %w", kvd.ErrUnavailable)

const (
	// pageTimeout bounds an RPC that carries a page of data. rpcTimeout bounds all other backup
	// RPCs.
	pageTimeout = 15 * time.Second
	rpcTimeout  = 5 * time.Second
	// exportLostTimeout is how long an export's node may be unreachable before Export.Next gives
	// up.
	exportLostTimeout = 10 * time.Second
)

// BackupCluster returns a linearizable copy of the cluster's metadata, including its namespaces and
// token hashes.
func (a *Client) BackupCluster(ctx context.Context) (*kvdv1.BackupCluster, error) {
	var resp *kvdv1.OpenExportResponse
	err := a.callLeader(ctx, "read cluster metadata", 0, rpcTimeout, func(
		ctx context.Context, r *conn.Remote,
	) (err error) {
		resp, err = r.Backup.OpenExport(ctx, &kvdv1.OpenExportRequest{})
		return conn.FromRPC(r.Addr, err)
	})
	return resp.GetCluster(), err
}

// Export iterates over a snapshot of one shard. It is not safe for concurrent use.
type Export struct {
	// Shard describes the snapshot's log position and size.
	Shard *kvdv1.BackupShard

	a    *Client
	addr string
	id   uint64
	ns   uint32 // ns and key identify the last item returned
	key  []byte

	stopHold context.CancelFunc
}

// OpenExport opens a snapshot of a shard that includes every write acknowledged before the call. If
// the leader has too many open exports, OpenExport waits for one to close.
func (a *Client) OpenExport(ctx context.Context, shard uint32) (*Export, error) {
	e := &Export{a: a, stopHold: func() {}}
	needsHold := false
	op := fmt.Sprintf("export shard %d", shard)
	err := a.callLeader(ctx, op, shard, rpcTimeout, func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Backup.OpenExport(ctx, &kvdv1.OpenExportRequest{Shard: shard})
		e.Shard = resp.GetShard()
		e.addr = r.Addr
		e.id = resp.GetExportId()
		needsHold = resp.GetNeedsHold()
		return conn.FromRPC(r.Addr, err)
	})
	if needsHold {
		e.startHold(ctx)
	}
	return e, err
}

// Next returns the next page, sorted by namespace and key, or an empty page at the end. It retries
// transient failures and returns [ErrExportLost] if they persist.
func (e *Export) Next(ctx context.Context) ([]*kvdv1.BackupItem, error) {
	r, err := e.a.pool.Get(e.addr)
	if err != nil {
		return nil, err
	}
	backoff := e.a.newBackoff(e.id)
	// CallTimeout applies to each page rather than to the whole export.
	step := e.a.cfg.CallTimeout
	lost := min(exportLostTimeout, step)
	for began := time.Now(); ; {
		call, cancel := context.WithTimeout(ctx, min(pageTimeout, step))
		resp, err := r.Backup.ReadExport(call, &kvdv1.ReadExportRequest{
			ExportId: e.id, AfterNamespace: e.ns, AfterKey: e.key,
		})
		cancel()
		if err == nil {
			items := resp.GetItems()
			if n := len(items); n > 0 {
				e.ns = items[n-1].GetNamespaceId()
				e.key = items[n-1].GetKey()
			}
			return items, nil
		}
		err = conn.FromRPC(e.addr, err)
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case conn.ReasonOf(err) == kvdv1.ErrorDetail_REASON_SESSION_CLOSED ||
			(errors.Is(err, kvd.ErrUnavailable) && time.Since(began) > lost):
			return nil, fmt.Errorf("shard %d: %w (%v)", e.Shard.GetShard(), ErrExportLost, err)
		case !errors.Is(err, kvd.ErrUnavailable):
			return nil, fmt.Errorf("export shard %d: %w", e.Shard.GetShard(), err)
		}
		syncutil.Sleep(ctx, max(backoff.Next(), conn.RetryAfter(err)))
	}
}

// Close releases the snapshot. The node also releases it after a few idle minutes.
func (e *Export) Close(ctx context.Context) {
	e.stopHold()
	r, err := e.a.pool.Get(e.addr)
	if err != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, e.a.cfg.ConnectTimeout)
	defer cancel()
	_, _ = r.Backup.CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: e.id}) // best effort
}

// Importer restores a backup into a cluster.
type Importer struct {
	a       *Client
	cluster *kvdv1.BackupCluster
	window  *write.Window // shared by all large values
}

// NewImporter fetches the target cluster's metadata and returns an Importer for it.
func (a *Client) NewImporter(ctx context.Context) (*Importer, error) {
	c, err := a.BackupCluster(ctx)
	return &Importer{a: a, cluster: c, window: write.NewWindow(machine.Detect())}, err
}

// Cluster returns the target cluster's metadata, which NewImporter fetched.
func (m *Importer) Cluster() *kvdv1.BackupCluster { return m.cluster }

// Keys counts the keys in the target cluster. If the all flag is false, it stops after the first
// non-empty shard.
func (m *Importer) Keys(ctx context.Context, all bool) (keys uint64, err error) {
	for shard := uint32(1); shard <= m.cluster.GetShards(); shard++ {
		e, err := m.a.OpenExport(ctx, shard)
		if err != nil {
			return 0, err
		}
		e.Close(ctx)
		keys += e.Shard.GetKeys()
		if keys > 0 && !all {
			break
		}
	}
	return keys, nil
}

// Prepare creates namespaces and tokens and returns the target cluster's namespace IDs by name. It
// is idempotent.
func (m *Importer) Prepare(
	ctx context.Context, namespaces []*kvdv1.NamespaceInfo, tokens []*kvdv1.TokenRecord,
) (map[string]uint32, error) {
	var resp *kvdv1.ImportClusterResponse
	err := m.a.callLeader(ctx, "import namespaces and tokens", 0, pageTimeout, func(
		ctx context.Context, r *conn.Remote,
	) (err error) {
		resp, err = r.Backup.ImportCluster(ctx, &kvdv1.ImportClusterRequest{Namespaces: namespaces, Tokens: tokens})
		return conn.FromRPC(r.Addr, err)
	})
	ids := map[string]uint32{}
	for _, ns := range resp.GetNamespaces() {
		ids[ns.GetName()] = ns.GetId()
	}
	return ids, err
}

// Split groups items by their shard in the target cluster.
func (m *Importer) Split(items []*kvdv1.BackupItem) map[uint32][]*kvdv1.BackupItem {
	split := map[uint32][]*kvdv1.BackupItem{}
	for _, it := range items {
		shard := shardOf(m.cluster, it.GetKey())
		split[shard] = append(split[shard], it)
	}
	return split
}

// Import writes one shard's items, as grouped by Split, without overwriting existing keys. It is
// safe to retry; the response counts already imported keys as identical to the backup.
func (m *Importer) Import(ctx context.Context, shard uint32, items []*kvdv1.BackupItem) (*kvdv1.ImportResponse, error) {
	var resp *kvdv1.ImportResponse
	op := fmt.Sprintf("restore into shard %d", shard)
	err := m.a.callLeader(ctx, op, shard, pageTimeout, func(ctx context.Context, r *conn.Remote) (err error) {
		resp, err = r.Backup.Import(ctx, &kvdv1.ImportRequest{Items: items})
		return conn.FromRPC(r.Addr, err)
	})
	return resp, err
}
