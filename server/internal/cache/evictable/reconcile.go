package evictable

import (
	"bytes"
	"context"
	"sync"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

// Releases and the list of uncommitted chunks are only in memory, so a crash or an absence leaves chunks that no
// record names. Each owner therefore reconciles its chunks with the records, by mark and sweep:
//
//  1. It marks the chunks that are uncommitted, and from then on each chunk that it is about to store.
//  2. It asks each shard's leader for the chunks that the records name on this node, and marks them.
//  3. It removes all other chunks from its tiers.
//
// A chunk that is needed in step 3 was stored after step 1, or was uncommitted then, or has been named by its
// record ever since. In each case it is marked. The exception is a put that began before this node restarted, so a
// node that has restarted first waits for such puts to end.

const (
	// A node reconciles when it starts, when it returns to the member list, and when a drive goes into use. It
	// does not notice that a leader has crashed before a release, so it also reconciles periodically. The period is
	// minPeriodGraces times Config.ChunkGrace, plus periodPerChunk for each chunk in a tier. However many chunks an
	// owner has, the leaders thus read at most 100 records a second for it, on average.
	minPeriodGraces = 5
	periodPerChunk  = 10 * time.Millisecond

	// A page of ListChunks ends after this many keys, or after the value with which it reaches this many chunks.
	maxPageKeys   = 1024
	maxPageChunks = 1 << 16

	// maxEarlierPuts limits the puts from before a restart for which a node waits.
	maxEarlierPuts = 1 << 16
)

// A presence changes whenever a node may have missed releases.
type presence struct {
	joinedUnixMs int64
	driveLoads   uint64
}

// A reconciler holds the state of one namespace's reconciliations. It is safe for concurrent use.
type reconciler struct {
	marks atomic.Pointer[bloomFilter] // nil between reconciliations

	mu       sync.Mutex
	running  bool
	next     time.Time // of the periodic reconciliation
	presence presence  // at the start of the last reconciliation

	// A writer renews its value within each grace period. Any value that is renewed before learnUntil may therefore
	// have chunks from before the restart, and no other can. No reconciliation starts before notBefore.
	earlierPuts map[layout.ValueID]bool
	learnUntil  time.Time
	notBefore   time.Time
}

func newReconciler(grace time.Duration, newMember bool) *reconciler {
	r := &reconciler{earlierPuts: map[layout.ValueID]bool{}}
	if !newMember {
		r.learnUntil = time.Now().Add(grace)
		r.notBefore = r.learnUntil
	}
	return r
}

// noteRenewal postpones reconciliations until a value's deadline, if its put may have begun before the restart.
func (r *reconciler) noteRenewal(id layout.ValueID, deadline time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Now().Before(r.learnUntil) && len(r.earlierPuts) < maxEarlierPuts {
		r.earlierPuts[id] = true
	}
	if r.earlierPuts[id] && deadline.After(r.notBefore) {
		r.notBefore = deadline
	}
}

// begin reports whether a reconciliation is due. If so, the caller must call end after it.
func (r *reconciler) begin(current presence) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	isDue := current != r.presence || !now.Before(r.next)
	if !isDue || r.running || now.Before(r.notBefore) {
		return false
	}
	clear(r.earlierPuts)
	r.running = true
	r.presence = current
	return true
}

func (r *reconciler) end(period time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running = false
	r.next = time.Now().Add(period)
}

func (s *ownerService) reconcileIfDue(_ context.Context, ns *kvdv1.NamespaceInfo) {
	r := s.namespaces.get(ns).reconciler
	current := presence{
		joinedUnixMs: s.cfg.Members.Node(s.cfg.NodeID).GetJoinedUnixMs(),
		driveLoads:   s.cfg.Tiers.DriveLoads(),
	}
	if !r.begin(current) {
		return
	}
	s.cfg.Life.Go(func(ctx context.Context) {
		s.reconcile(ctx, ns)
		r.end(minPeriodGraces*s.cfg.ChunkGrace + time.Duration(s.cfg.Tiers.CountChunks(ns))*periodPerChunk)
	})
}

// reconcile removes this node's chunks of a namespace that no record names and no put is about to commit.
func (s *ownerService) reconcile(ctx context.Context, ns *kvdv1.NamespaceInfo) {
	count := s.cfg.Tiers.CountChunks(ns)
	if count == 0 {
		return
	}
	state := s.namespaces.get(ns)
	marks := newBloomFilter(count)
	// A put adds its chunk to the uncommitted ones before it looks for marks, so one of the two sees the other.
	state.reconciler.marks.Store(marks)
	defer state.reconciler.marks.Store(nil)
	stored, storing := state.uncommitted.chunks()
	for _, c := range append(stored, storing...) {
		marks.add(s.cfg.Tiers.Fingerprint(ns, c))
	}
	for shard := uint32(1); shard <= s.cfg.Spec.GetShards(); shard++ {
		if !s.markNamed(ctx, ns, shard, marks) {
			return
		}
	}
	if removed := s.cfg.Tiers.RetainChunks(ns, marks.mayContain); removed > 0 {
		s.cfg.Logger.Info("released chunks that no record names", "namespace", ns.GetName(), "chunks", removed)
	}
}

// markIfReconciling protects an uncommitted chunk, which must not be in the tiers yet, from a reconciliation that
// is in progress.
func (s *ownerService) markIfReconciling(ns *kvdv1.NamespaceInfo, c layout.EvictableChunk) {
	if marks := s.namespaces.get(ns).reconciler.marks.Load(); marks != nil {
		marks.add(s.cfg.Tiers.Fingerprint(ns, c))
	}
}

// markNamed marks the chunks that the records of a shard name on this node. It waits for a shard that is unavailable,
// and returns false only if the node stops or the namespace is dropped first.
func (s *ownerService) markNamed(ctx context.Context, ns *kvdv1.NamespaceInfo, shard uint32, marks *bloomFilter) bool {
	var after []byte
	for ctx.Err() == nil && !s.cfg.Namespaces.Dropped(ns.GetId()) {
		req := &kvdv1.ListChunksRequest{NamespaceId: ns.GetId(), Shard: shard, Owner: s.cfg.NodeID, After: after}
		page, err := router.Call(ctx, s.cfg.Router, router.Route{Shard: shard},
			kvdv1.Evictable_ListChunks_FullMethodName, req, s.local.ListChunks)
		if err != nil {
			if syncutil.Sleep(ctx, interval) {
				s.cfg.Logger.Info("failed to list the chunks that records name; will retry",
					"namespace", ns.GetName(), "shard", shard, "err", err)
			}
			continue
		}
		for _, fingerprint := range page.GetFingerprints() {
			marks.add(fingerprint)
		}
		after = page.GetLastKey()
		if len(after) == 0 {
			return true
		}
	}
	return false
}

// ListChunks implements kvdv1.EvictableServer.
func (s *leaderService) ListChunks(
	ctx context.Context, req *kvdv1.ListChunksRequest,
) (*kvdv1.ListChunksResponse, error) {
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	r, err := s.cfg.Shards.Barrier(ctx, req.GetShard())
	if err != nil {
		return nil, err
	}
	var keys [][]byte
	err = r.ScanOwned(ns.GetId(), req.GetOwner(), req.GetAfter(), func(key []byte) bool {
		keys = append(keys, bytes.Clone(key))
		return len(keys) < maxPageKeys
	})
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if r.Retired() { // The scan may have seen a partly deleted replica.
		return nil, rpcerr.NoReplica(r.Number)
	}
	page := &kvdv1.ListChunksResponse{}
	for i, key := range keys {
		m, _, err := readManifest(r, ns.GetId(), key)
		if err != nil {
			return nil, err
		}
		for index, receipt := range m.Receipts {
			if receipt.Owner == req.GetOwner() {
				c := m.EvictableChunk(string(key), int64(index))
				page.Fingerprints = append(page.Fingerprints, s.cfg.Tiers.Fingerprint(ns, c))
			}
		}
		if i+1 == maxPageKeys || len(page.Fingerprints) >= maxPageChunks {
			page.LastKey = key
			break
		}
	}
	return page, nil
}
