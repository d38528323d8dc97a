package pieces

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/cluster/peerhealth"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	pollInterval = time.Second
	// auditInterval is how often a leader asks each node to confirm that it still has all its
	// copies. Such an audit finds files that were deleted outside kvd.
	auditInterval = time.Minute
	// auditPage is the number of copies that one request asks a node to confirm. It is small,
	// because the node may have to read each in full.
	auditPage = 16
	// retryInterval is the delay before repair retries a piece, unless the membership or a node's
	// health changes first.
	retryInterval = 5 * time.Second
	// extraCopyAfter is how long a write waits for its upload to the origin before a third node
	// gets a copy of its data.
	extraCopyAfter = 5 * time.Minute

	// A shard's leader repairs up to repairsPerNode pieces at a time for each node in the cluster,
	// but no more than maxRepairs.
	repairsPerNode = 2
	maxRepairs     = 64
)

// lastPass records the cluster's membership and the nodes' health at the previous repair pass over
// a shard's pieces. repairShard uses it to skip the next pass if nothing has changed and none is
// due.
type lastPass struct {
	members *members
	health  map[uint64]peerhealth.HolderState
	audited map[uint64]audit // by node
	next    time.Time        // the time at which another pass is due even if nothing has changed
}

// An audit records when a node last confirmed that it has all its copies, and its generation then.
type audit struct {
	generation uint64
	at         time.Time
}

// Run polls the holders, and replaces lost copies, until ctx is done.
func (m *Manager) Run(ctx context.Context) {
	// Polls have their own goroutine, so that failed nodes are still noticed during a long repair.
	var polling sync.WaitGroup
	defer polling.Wait()
	polling.Go(func() { m.every(ctx, m.directory.pollDue, func() { m.poll(ctx) }) })
	m.every(ctx, m.directory.repairDue, func() {
		if err := m.repair(ctx); err != nil && ctx.Err() == nil {
			m.cfg.Logger.Info("failed to repair pieces; will retry", "err", err)
		}
	})
}

// every calls f once per pollInterval, and whenever due is signaled, until ctx is done.
func (m *Manager) every(ctx context.Context, due syncutil.Signal, f func()) {
	ticker := m.cfg.Clock.NewTicker(pollInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C():
		case <-due:
		case <-ctx.Done():
			return
		}
		f()
	}
}

// Repair polls the holders and repairs the pieces once, for callers that do not use Run. Calls must
// not overlap with each other, or with Run.
func (m *Manager) Repair(ctx context.Context) error {
	m.poll(ctx)
	return m.repair(ctx)
}

// poll updates the health table by polling two kinds of nodes: the holders of the pieces in the
// shards that this node leads, and the nodes that were unhealthy, which may have recovered. While a
// node is shutting down, it polls all members, since that node must know which of them stay.
func (m *Manager) poll(ctx context.Context) {
	v := m.directory.view()
	m.holders.forgetUnless(v.isMember)
	nodes := sortedKeys(v.health)
	for _, l := range m.directory.leaders() {
		nodes = append(nodes, sortedKeys(l.replica.CopiesByNode())...)
	}
	surveying := m.directory.takeSurveyRequests()
	if len(surveying) > 0 {
		nodes = sortedKeys(v.byID)
	}
	slices.Sort(nodes)
	nodes = slices.DeleteFunc(slices.Compact(nodes), func(node uint64) bool { return !v.isMember(node) })
	notices := m.directory.takeNotices(surveying)
	result := &survey{began: time.Now(), answers: map[uint64]*kvdv1.ConfirmCopiesResponse{}, notices: notices}
	answers := make([]*kvdv1.ConfirmCopiesResponse, len(nodes))
	// Errors are ignored here, because holders.poll records them in the health table.
	concurrently(nodes, func(i int, node uint64) { answers[i], _ = m.holders.poll(ctx, node, notices) })
	for i, node := range nodes {
		result.answers[node] = answers[i]
	}
	m.room.Store(m.measureRoom(v, result.answers))
	for _, l := range surveying {
		l.survey.Store(result)
	}
}

// repair runs repairShard concurrently for each shard with pieces that this node leads.
func (m *Manager) repair(ctx context.Context) error {
	leaders := m.directory.leaders()
	errs := make([]error, len(leaders))
	concurrently(leaders, func(i int, l *leader) { errs[i] = m.repairShard(ctx, l) })
	return cmp.Or(errs...)
}

// repairShard asks the nodes that are due for an audit whether they still have their files, and
// calls ensure for each of a shard's sealed pieces that has too few, too many or misplaced copies.
func (m *Manager) repairShard(ctx context.Context, l *leader) error {
	now := m.cfg.Clock.Now()
	v := m.directory.view()
	reportedAt := l.takeReportedCopies()
	audits := m.dueAudits(l, v, now)
	unchanged := v.members == l.last.members && maps.Equal(v.health, l.last.health)
	// The next repair pass is never scheduled more than auditInterval ahead. If it appears to be,
	// the clock has jumped back. The pass then runs at once, because waiting for the scheduled time
	// could suspend repair for long.
	waiting := now.Before(l.last.next) && l.last.next.Sub(now) <= auditInterval
	// A node that is shutting down waits for the pieces that writers are still sealing on it.
	urgent := l.repairRequested.Swap(false) || len(v.shuttingDown()) > 0
	if unchanged && waiting && !urgent && len(audits)+len(reportedAt) == 0 {
		return nil
	}
	l.last.members = v.members
	l.last.health = v.health
	l.last.next = now.Add(retryInterval)

	all, err := l.pieces()
	if err != nil {
		return err
	}
	pieces := slices.DeleteFunc(slices.Clone(all), func(p usedPiece) bool { return isOpen(p.Piece) })
	unsealed := len(pieces) < len(all)
	overdue, err := overdueBlobs(l.replica.Shard, pieces, now.Add(-extraCopyAfter))
	if err != nil {
		return err
	}
	missing := m.audit(ctx, l, pieces, audits)
	givenUp := l.notices.takeReplacements()
	goalOf := func(p usedPiece) goal {
		id := idOf(p.Piece)
		return goal{cached: p.use == fsm.Cached, extraCopy: overdue[id.blob], reportedAt: reportedAt, givenUp: givenUp[id]}
	}
	pieces = slices.DeleteFunc(pieces, func(p usedPiece) bool {
		return !missing[idOf(p.Piece)] && goalOf(p).met(v, p.Piece)
	})
	if len(pieces) == 0 && !unsealed {
		l.last.next = now.Add(auditInterval)
	}

	// Dirty pieces are repaired first, and among them those that are closest to being lost.
	slices.SortStableFunc(pieces, func(a, b usedPiece) int {
		return cmp.Or(cmp.Compare(a.use, b.use), cmp.Compare(v.stayingCopies(a.Piece), v.stayingCopies(b.Piece)))
	})
	var repairs errgroup.Group
	repairs.SetLimit(min(repairsPerNode*max(v.staying, 1), maxRepairs))
	dropped := map[uint32]*kvdv1.Piece{} // by namespace, a cached piece that gives up all copies
	for _, p := range pieces {
		if p.use == fsm.Cached && len(v.obsolete(p.Piece)) == len(p.GetCopies()) {
			dropped[p.GetNamespaceId()] = p.Piece
		}
		repairs.Go(func() error {
			_, err := m.ensure(ctx, l, idOf(p.Piece), goalOf(p))
			return err
		})
	}
	err = repairs.Wait()
	// The Monitor's next scan would evict these values too, but until then an append would fail.
	for _, p := range dropped {
		m.directory.evictForReader(ctx, l.replica, p)
	}
	return err
}

// dueAudits returns the reachable nodes that must confirm their files again, because they have
// restarted or found damage, or because their last audit is older than auditInterval. It maps each
// node ID to the audit to record on success.
func (m *Manager) dueAudits(l *leader, v view, now time.Time) map[uint64]audit {
	due := map[uint64]audit{}
	copies := l.replica.CopiesByNode()
	maps.DeleteFunc(l.last.audited, func(node uint64, _ audit) bool { return copies[node] == 0 })
	for node := range copies {
		last := l.last.audited[node]
		generation := m.holders.generation(node)
		if v.reachable(node) && (last.generation != generation || now.Sub(last.at).Abs() >= auditInterval) {
			due[node] = audit{generation, now}
		}
	}
	return due
}

// audit asks each node in due to confirm its synced copies, and returns the pieces of which a node
// no longer has its copy.
func (m *Manager) audit(ctx context.Context, l *leader, pieces []usedPiece, due map[uint64]audit) map[pieceID]bool {
	byNode := map[uint64][]*kvdv1.Assignment{}
	for _, p := range pieces {
		for _, c := range p.GetCopies() {
			if c.GetSynced() {
				a := &kvdv1.Assignment{Piece: p.Piece, CopyId: c.GetId()}
				byNode[c.GetNodeId()] = append(byNode[c.GetNodeId()], a)
			}
		}
	}
	var mu sync.Mutex
	missing := map[pieceID]bool{}
	concurrently(sortedKeys(due), func(_ int, node uint64) {
		clean := true
		for page := range slices.Chunk(byNode[node], auditPage) {
			resp, err := m.holders.confirm(ctx, node, nil, page...)
			if err != nil {
				return
			}
			mu.Lock()
			for i, a := range page {
				if !resp.GetSynced()[i] {
					missing[idOf(a.GetPiece())] = true
					clean = false
				}
			}
			mu.Unlock()
		}
		// A node that lacks a file is not recorded as audited, so that the next repair pass asks it
		// again. This pass may fail to note the loss in the piece's record, and the loss would then
		// go unrepaired until the node's next periodic audit.
		if clean {
			mu.Lock()
			l.last.audited[node] = due[node]
			mu.Unlock()
		}
	})
	return missing
}

// overdueBlobs returns the blob IDs of the values that clients wrote before the given time and
// that are still queued for the origin. It examines only the namespaces of the given pieces.
func overdueBlobs(shard *fsm.Shard, pieces []usedPiece, before time.Time) (map[layout.ValueID]bool, error) {
	overdue := map[layout.ValueID]bool{}
	examined := map[uint32]bool{}
	for _, p := range pieces {
		if examined[p.GetNamespaceId()] {
			continue
		}
		examined[p.GetNamespaceId()] = true
		err := shard.Queue(p.GetNamespaceId()).Scan(0, func(c *kvdv1.Change) bool {
			if c.GetUnixMs() > before.UnixMilli() {
				return false
			}
			for _, chunks := range c.GetChunks() {
				overdue[layout.ValueID(chunks.GetBlobId())] = true
			}
			return true
		})
		if err != nil {
			return nil, err
		}
	}
	return overdue, nil
}
