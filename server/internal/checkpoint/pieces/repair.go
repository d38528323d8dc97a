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
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/health"
	"github.com/kvd-io/kvd/server/internal/store/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	pollInterval = time.Second
	// auditInterval is how often holders are asked about all their copies, which finds deleted files.
	auditInterval = time.Minute
	// auditPage is small because a holder that has restarted reads a file before it confirms it.
	auditPage = 16
	// retryInterval is how long a piece that could not be repaired waits, unless the nodes change.
	retryInterval = 5 * time.Second
	// extraCopyAfter is how long a change stays in its upload queue before its pieces get a third copy.
	extraCopyAfter = 5 * time.Minute

	// repairsPerNode scales the number of pieces that are repaired at a time with the cluster.
	repairsPerNode = 2
	maxRepairs     = 64
)

// lastPass is what the previous pass over a shard's pieces saw. While it holds, there is nothing to do.
type lastPass struct {
	members *members
	health  map[uint64]health.HolderState
	audited map[uint64]audit // by node
	next    time.Time        // when another pass is due anyway
}

// An audit is the last time that a node answered for all of its synced copies.
type audit struct {
	generation uint64
	at         time.Time
}

// Run polls holders and repairs pieces until ctx is done.
func (m *Manager) Run(ctx context.Context) {
	// Polls have their own goroutine, so that the pieces' conditions stay current during a long repair.
	var polling sync.WaitGroup
	defer polling.Wait()
	polling.Go(func() { clock.Every(ctx, m.cfg.Clock, pollInterval, func() { m.poll(ctx) }) })
	clock.Every(ctx, m.cfg.Clock, pollInterval, func() {
		if err := m.repair(ctx); err != nil && ctx.Err() == nil {
			m.cfg.Logger.Info("failed to repair pieces; will retry", "err", err)
		}
	})
}

// Repair does one round of Run's work. Calls must not overlap with each other, or with Run.
func (m *Manager) Repair(ctx context.Context) error {
	m.poll(ctx)
	return m.repair(ctx)
}

// poll asks the nodes that have copies whether they are still there, and the others whether they are back.
func (m *Manager) poll(ctx context.Context) {
	v := m.directory.view()
	m.holders.forgetUnless(v.isMember)
	nodes := sortedKeys(v.health)
	for _, l := range m.directory.leaders() {
		nodes = append(nodes, sortedKeys(l.replica.CopiesByNode())...)
	}
	slices.Sort(nodes)
	nodes = slices.DeleteFunc(slices.Compact(nodes), func(node uint64) bool { return !v.isMember(node) })
	concurrently(nodes, func(_ int, node uint64) { _ = m.holders.poll(ctx, node) }) // it records the result
}

func (m *Manager) repair(ctx context.Context) error {
	leaders := m.directory.leaders()
	errs := make([]error, len(leaders))
	concurrently(leaders, func(i int, l *leader) { errs[i] = m.repairShard(ctx, l) })
	return cmp.Or(errs...)
}

// repairShard calls ensure for each of a shard's pieces that needs it.
func (m *Manager) repairShard(ctx context.Context, l *leader) error {
	now := m.cfg.Clock.Now()
	v := m.directory.view()
	reportedAt := l.takeReportedCopies()
	audits := m.dueAudits(l, v, now)
	unchanged := v.members == l.last.members && maps.Equal(v.health, l.last.health)
	waiting := now.Before(l.last.next) && l.last.next.Sub(now) <= auditInterval // unless the clock has jumped
	if unchanged && waiting && len(audits)+len(reportedAt) == 0 {
		return nil
	}
	l.last.members = v.members
	l.last.health = v.health
	l.last.next = now.Add(retryInterval)

	var pieces []*kvdv1.Piece
	unsealed := false
	err := l.replica.ScanPieces(func(p *kvdv1.Piece) bool {
		if isOpen(p) {
			unsealed = true
		} else {
			pieces = append(pieces, p)
		}
		return true
	})
	if err != nil {
		return err
	}
	overdue, err := overdueUploads(l.replica.Shard, pieces, now.Add(-extraCopyAfter))
	if err != nil {
		return err
	}
	missing := m.audit(ctx, l, pieces, audits)
	goalOf := func(p *kvdv1.Piece) goal { return goal{extraCopy: overdue[idOf(p).upload], reportedAt: reportedAt} }
	pieces = slices.DeleteFunc(pieces, func(p *kvdv1.Piece) bool { return !missing[idOf(p)] && goalOf(p).met(v, p) })
	if len(pieces) == 0 && !unsealed {
		l.last.next = now.Add(auditInterval)
	}

	// Those with the fewest copies go first.
	slices.SortStableFunc(pieces, func(a, b *kvdv1.Piece) int {
		return cmp.Compare(v.countReachable(v.syncedMembers(a)), v.countReachable(v.syncedMembers(b)))
	})
	var repairs errgroup.Group
	repairs.SetLimit(min(repairsPerNode*max(v.staying, 1), maxRepairs))
	for _, p := range pieces {
		repairs.Go(func() error {
			_, err := m.ensure(ctx, l, idOf(p), goalOf(p))
			return err
		})
	}
	return repairs.Wait()
}

// dueAudits returns the nodes that should answer for all their copies, with what to record if they do.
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

// audit asks some nodes about their synced copies, and returns the pieces for which one denies having it.
func (m *Manager) audit(ctx context.Context, l *leader, pieces []*kvdv1.Piece, due map[uint64]audit) map[pieceID]bool {
	byNode := map[uint64][]*kvdv1.Assignment{}
	for _, p := range pieces {
		for _, c := range p.GetCopies() {
			if c.GetSynced() {
				byNode[c.GetNodeId()] = append(byNode[c.GetNodeId()], &kvdv1.Assignment{Piece: p, CopyId: c.GetId()})
			}
		}
	}
	var mu sync.Mutex
	missing := map[pieceID]bool{}
	concurrently(sortedKeys(due), func(_ int, node uint64) {
		clean := true
		for page := range slices.Chunk(byNode[node], auditPage) {
			synced, err := m.holders.confirm(ctx, node, page...)
			if err != nil {
				return
			}
			mu.Lock()
			for i, a := range page {
				if !synced[i] {
					missing[idOf(a.GetPiece())] = true
					clean = false
				}
			}
			mu.Unlock()
		}
		// Otherwise the audit is repeated, in case ensure fails to record what it has found.
		if clean {
			mu.Lock()
			l.last.audited[node] = due[node]
			mu.Unlock()
		}
	})
	return missing
}

// overdueUploads returns the uploads whose chunks are used by a change that was queued before a time. It
// examines the namespaces of the given pieces.
func overdueUploads(shard *fsm.Shard, pieces []*kvdv1.Piece, before time.Time) (map[layout.ValueID]bool, error) {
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
				overdue[layout.ValueID(chunks.GetUploadId())] = true
			}
			return true
		})
		if err != nil {
			return nil, err
		}
	}
	return overdue, nil
}
