package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// ErrExportLost means that the node serving an export has discarded it or is unreachable. The
// caller must open a new export and start over. It wraps [client.ErrUnavailable].
var ErrExportLost = fmt.Errorf("export lost: %w", ErrUnavailable)

const (
	// pageTimeout bounds an RPC that carries a page of data, and rpcTimeout any other backup RPC.
	pageTimeout = 15 * time.Second
	rpcTimeout  = 5 * time.Second
	// defaultReadOnlyTimeout is how long to retry a leader whose disk is full. It is enough time
	// for the cluster to move leadership to a node with free space.
	defaultReadOnlyTimeout = 10 * time.Second
	// exportLostTimeout is how long an export's node may be unreachable before Next gives up.
	exportLostTimeout = 10 * time.Second
)

// BackupCluster returns a linearizable copy of the cluster's metadata, including its namespaces and
// token hashes.
func (a *Admin) BackupCluster(ctx context.Context) (*kvdv1.BackupCluster, error) {
	var resp *kvdv1.OpenExportResponse
	err := a.callLeader(ctx, "read cluster metadata", 0, rpcTimeout, func(ctx context.Context, r *remote) (err error) {
		resp, err = kvdv1.NewBackupClient(r.cc).OpenExport(ctx, &kvdv1.OpenExportRequest{})
		return rpcFailed(r.addr, err)
	})
	return resp.GetCluster(), err
}

// Export iterates over a snapshot of one shard. It is not safe for concurrent use.
type Export struct {
	// Shard describes the snapshot's log position and size.
	Shard *kvdv1.BackupShard

	a    *Admin
	addr string
	id   uint64
	ns   uint32 // ns and key identify the last item returned
	key  []byte
}

// OpenExport opens a snapshot of a shard that includes every write acknowledged before the call. If
// the leader has too many open exports, OpenExport waits for one to close.
func (a *Admin) OpenExport(ctx context.Context, shard uint32) (*Export, error) {
	e := &Export{a: a}
	err := a.callLeader(ctx, fmt.Sprintf("export shard %d", shard), shard, rpcTimeout, func(ctx context.Context, r *remote) error {
		resp, err := kvdv1.NewBackupClient(r.cc).OpenExport(ctx, &kvdv1.OpenExportRequest{Shard: shard})
		e.Shard, e.addr, e.id = resp.GetShard(), r.addr, resp.GetExportId()
		return rpcFailed(r.addr, err)
	})
	return e, err
}

// Next returns the next page, sorted by namespace and key, or an empty page at the end. It retries
// transient failures and returns [ErrExportLost] if they persist.
func (e *Export) Next(ctx context.Context) ([]*kvdv1.BackupItem, error) {
	r, err := e.a.pool.get(e.addr)
	if err != nil {
		return nil, err
	}
	backoff := e.a.cfg.newPauses(e.id, e.a.cfg.RetryMin, e.a.cfg.RetryMax, 0.5)
	// CallTimeout applies to each page rather than to the whole export.
	step := e.a.cfg.CallTimeout
	lost := min(exportLostTimeout, step)
	for began := time.Now(); ; {
		call, cancel := context.WithTimeout(ctx, min(pageTimeout, step))
		resp, err := kvdv1.NewBackupClient(r.cc).ReadExport(call, &kvdv1.ReadExportRequest{ExportId: e.id, AfterNamespace: e.ns, AfterKey: e.key})
		cancel()
		if err == nil {
			items := resp.GetItems()
			if n := len(items); n > 0 {
				e.ns, e.key = items[n-1].GetNamespaceId(), items[n-1].GetKey()
			}
			return items, nil
		}
		err = rpcFailed(e.addr, err)
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case reasonOf(err) == kvdv1.ErrorDetail_REASON_SESSION_CLOSED || errors.Is(err, ErrUnavailable) && time.Since(began) > lost:
			return nil, fmt.Errorf("shard %d: %w (%v)", e.Shard.GetShard(), ErrExportLost, err)
		case !errors.Is(err, ErrUnavailable):
			return nil, fmt.Errorf("export shard %d: %w", e.Shard.GetShard(), err)
		}
		sleep(ctx, max(backoff.next(), retryAfter(err)))
	}
}

// Close releases the snapshot. The node also releases it after a few idle minutes.
func (e *Export) Close(ctx context.Context) {
	r, err := e.a.pool.get(e.addr)
	if err != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, e.a.cfg.ConnectTimeout)
	defer cancel()
	_, _ = kvdv1.NewBackupClient(r.cc).CloseExport(ctx, &kvdv1.CloseExportRequest{ExportId: e.id}) // best effort
}

// Importer restores a backup into a cluster.
type Importer struct {
	a       *Admin
	cluster *kvdv1.BackupCluster
}

// NewImporter fetches the target cluster's metadata and returns an Importer for it.
func (a *Admin) NewImporter(ctx context.Context) (*Importer, error) {
	c, err := a.BackupCluster(ctx)
	return &Importer{a: a, cluster: c}, err
}

// Cluster returns the target cluster's metadata as of NewImporter.
func (m *Importer) Cluster() *kvdv1.BackupCluster { return m.cluster }

// Keys counts the keys in the target cluster. Unless all is set, it stops after the first non-empty
// shard.
func (m *Importer) Keys(ctx context.Context, all bool) (keys uint64, err error) {
	for shard := uint32(1); shard <= m.cluster.GetShards(); shard++ {
		e, err := m.a.OpenExport(ctx, shard)
		if err != nil {
			return 0, err
		}
		e.Close(ctx)
		if keys += e.Shard.GetKeys(); keys > 0 && !all {
			break
		}
	}
	return keys, nil
}

// Prepare creates namespaces and tokens and returns the target cluster's namespace IDs by name. It
// is idempotent.
func (m *Importer) Prepare(ctx context.Context, namespaces []*kvdv1.NamespaceInfo, tokens []*kvdv1.TokenRecord) (map[string]uint32, error) {
	var resp *kvdv1.ImportClusterResponse
	err := m.a.callLeader(ctx, "import namespaces and tokens", 0, pageTimeout, func(ctx context.Context, r *remote) (err error) {
		resp, err = kvdv1.NewBackupClient(r.cc).ImportCluster(ctx, &kvdv1.ImportClusterRequest{Namespaces: namespaces, Tokens: tokens})
		return rpcFailed(r.addr, err)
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
		shard := layout.HashKey(m.cluster.GetHashSeed(), it.GetKey()).Shard(m.cluster.GetShards())
		split[shard] = append(split[shard], it)
	}
	return split
}

// Import writes one group of items from Split without overwriting existing keys. It is safe to
// retry; keys that were already imported are counted as identical.
func (m *Importer) Import(ctx context.Context, shard uint32, items []*kvdv1.BackupItem) (*kvdv1.ImportResponse, error) {
	var resp *kvdv1.ImportResponse
	err := m.a.callLeader(ctx, fmt.Sprintf("restore into shard %d", shard), shard, pageTimeout, func(ctx context.Context, r *remote) (err error) {
		resp, err = kvdv1.NewBackupClient(r.cc).Import(ctx, &kvdv1.ImportRequest{Items: items})
		return rpcFailed(r.addr, err)
	})
	return resp, err
}

// shardLeaders caches the address of each shard's last known leader.
type shardLeaders struct {
	sync.Mutex
	addr map[uint32]string
}

func (l *shardLeaders) get(shard uint32) string {
	l.Lock()
	defer l.Unlock()
	return l.addr[shard]
}

func (l *shardLeaders) set(shard uint32, addr string) {
	l.Lock()
	defer l.Unlock()
	if l.addr == nil {
		l.addr = map[uint32]string{}
	}
	l.addr[shard] = addr
}

// WaitInfo describes an operation that is about to be retried. See [Client.OnWait].
type WaitInfo struct {
	Op        string        // name of the operation
	Shard     uint32        // shard whose leader is needed; 0 is the meta group
	Elapsed   time.Duration // time since the operation started
	Remaining time.Duration // time until it gives up
	Err       error         // error from the latest attempt
}

// OnWait registers f to be called before a backup or restore step is retried, and before any other
// operation is retried for lack of a leader. It must be called before the Client is used. f may be
// called concurrently and several times per second, and must not block.
func (a *Admin) OnWait(f func(WaitInfo)) { a.onWait = f }

// callLeader retries f on the shard's leader until it succeeds, fails permanently or ctx is done.
// Each attempt is bounded by limit. f must be idempotent because it is retried even if its outcome
// is unknown.
func (a *Admin) callLeader(ctx context.Context, op string, shard uint32, limit time.Duration, f func(ctx context.Context, r *remote) error) error {
	ctx, cancel := a.withDeadline(ctx)
	defer cancel()
	backoff := a.cfg.newPauses(uint64(shard), a.cfg.RetryMin, a.cfg.RetryMax, 0.5)
	next := a.leaders.get(shard)
	began := time.Now()
	var readOnlyErr error
	var readOnlySince time.Time // start of the current run of ErrReadOnly responses
	var last []error
	for tries := 0; ; tries++ {
		addrs := a.addresses()
		addr := next
		if addr == "" {
			addr = addrs[tries%len(addrs)]
		}
		err := a.callWithTimeout(ctx, addr, limit, f)
		if err == nil {
			a.leaders.set(shard, addr)
			return nil
		}
		if ctx.Err() == nil || last == nil {
			last = append(last, err)
			last = last[max(0, len(last)-len(addrs)):]
		}
		if permanent(err) && !errors.Is(err, ErrIncompatible) {
			return fmt.Errorf("%s: %w", op, err)
		}
		next = ""
		if id := leaderHint(err); id != 0 && tries%3 != 2 {
			if hinted := a.addressOf(ctx, id, addr); hinted != "" && hinted != addr {
				next = hinted
				if readOnlySince = (time.Time{}); ctx.Err() == nil {
					continue
				}
			}
		}
		if errors.Is(err, ErrExhausted) || errors.Is(err, ErrReadOnly) {
			next = addr // only the leader returns these errors
		}
		switch {
		case ctx.Err() != nil && !readOnlySince.IsZero():
			// Report the full disk rather than the timeout that it caused.
			return fmt.Errorf("%s: %w", op, readOnlyErr)
		case !errors.Is(err, ErrReadOnly):
			readOnlySince, readOnlyErr = time.Time{}, nil
		case readOnlySince.IsZero():
			readOnlySince, readOnlyErr = time.Now(), err
		case time.Since(readOnlySince) >= a.readOnlyTimeout:
			return fmt.Errorf("%s: %w", op, err)
		}
		if a.onWait != nil && ctx.Err() == nil {
			end, _ := ctx.Deadline()
			if giveUpAt := readOnlySince.Add(a.readOnlyTimeout); !readOnlySince.IsZero() && giveUpAt.Before(end) {
				end = giveUpAt
			}
			a.onWait(WaitInfo{Op: op, Shard: shard, Elapsed: time.Since(began), Remaining: time.Until(end), Err: err})
		}
		allIncompatible := len(last) >= len(addrs) && !slices.ContainsFunc(last, func(err error) bool { return !errors.Is(err, ErrIncompatible) })
		if ctx.Err() != nil || allIncompatible || !sleep(ctx, max(backoff.next(), retryAfter(err))) {
			return fmt.Errorf("%s: %w", op, retriesExhausted(ctx, last))
		}
	}
}
