package state

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/base/rpcerr"
)

// # Timelines and fenced clients
//
// A job that goes on after acknowledged writes were lost marks a checkpoint as complete that lacks
// files, and then deletes the previous one. A client cannot judge by its own writes, because one
// rank writes the completion marker for the files of others. Nor does the dirty list tell, because
// it is incomplete if the state was unreachable. Every client of a namespace that was open when
// writes may have been lost is therefore fenced: its changes and flushes fail for good, and its
// reads go on.
//
// As in PostgreSQL, a history that has been cut short continues on a new timeline. A
// kvdv1.Timeline names a cluster, that cluster's generation, and the namespace's latest rollback
// there.
//
//  1. A client gets the current timeline with its first session (Service.NewTimeline), before it
//     has written anything. It never gets another, and a front end that outlives its client, such
//     as a mount, passes the timeline to the next one.
//  2. The client sends the timeline with each change and flush. Service.ResolveTimeline refuses it
//     if it comes from another cluster, unless that is a predecessor since which nothing was lost.
//     The answer never changes once this cluster holds the lease, and there is none before.
//  3. Otherwise the result is the latest rollback in this cluster that the client knows of. It
//     becomes part of the change's log entry, which has no effect if the shard has applied another
//     rollback (see package fsm). A flush compares the two after it has read the queue.
//
// For example, a job saves step-2/shard, and all servers are wiped before its upload. The successor
// takes over from a record that is not released, and raises min_generation to its own generation.
// The job's clients reconnect and read on, but cannot write step-2/DONE or delete step-1.
//
// # Invariants
//
//  1. All clusters from a record's min_generation on, except its writer, have released the lease to
//     the next (leaderTerm.takeOver).
//  2. A cluster whose newest record may be released acknowledges no write without a permit
//     (leaderTerm.setReleased). It could otherwise restart while the state is unreachable, accept
//     writes and be lost, and its successor would see a clean stop. Nor does it answer a flush
//     without reading the state (Service.CheckNoSuccessor).
//  3. A cluster raises a namespace's own min_generation before it rolls that back
//     (Service.RecordRollback), and releases the lease only with a snapshot that has the new value
//     (leaderTerm.rollbacksSavedLocked). A successor does not have the shard that recorded the
//     rollback, and would otherwise accept the clients that it fenced.

// lastRollbackTimeout is how long a node looks for the leader that knows a namespace's latest
// rollback. It is below the time that a client gives a node to open a session.
const lastRollbackTimeout = time.Second

// Generation returns the cluster's position among those that descend from one another. While the
// cluster holds a lease, no other has accepted writes under that state with the same generation.
func (s *Service) Generation() uint64 {
	if s.cfg.leaseStatus() != held {
		return s.cfg.Spec.GetGeneration()
	}
	// Several clusters can be created for the same generation, and then take the lease in turn.
	return max(s.cfg.Spec.GetGeneration(), s.cfg.StateLease.Get().GetGeneration())
}

// InitialTimeline returns the timeline of a namespace that this cluster has not rolled back.
func (s *Service) InitialTimeline() *kvdv1.Timeline {
	return &kvdv1.Timeline{
		ClusterId:  s.cfg.Spec.GetClusterId(),
		HashSeed:   s.cfg.Spec.GetHashSeed(),
		Generation: s.Generation(),
	}
}

// NewTimeline returns the timeline for a client that opens a writable namespace now.
func (s *Service) NewTimeline(ctx context.Context, ns *kvdv1.NamespaceInfo) (*kvdv1.Timeline, error) {
	ctx, cancel := context.WithTimeout(ctx, lastRollbackTimeout)
	defer cancel()
	lastRollback, err := s.cfg.Queues.LastRollback(ctx, ns.GetId())
	// A namespace that is not known to have been rolled back can be opened without a leader. If this
	// node's record of it is outdated, the client is fenced needlessly, which is safe.
	if err != nil && ns.GetMinGeneration() > 0 {
		return nil, err
	}
	timeline := s.InitialTimeline()
	timeline.LastRollback = lastRollback
	return timeline, nil
}

// ResolveTimeline returns the log index of the latest rollback of a namespace in this cluster that
// a client with the given timeline knows of, or zero. The caller must refuse the client if there
// has been another. ResolveTimeline fails if a change of clusters has fenced the client, if that is
// not decided yet, or if this cluster was replaced. A nil timeline stands for the initial one.
func (s *Service) ResolveTimeline(ns *kvdv1.NamespaceInfo, t *kvdv1.Timeline) (lastRollback uint64, err error) {
	if s.cfg.leaseStatus() == replaced {
		return 0, s.cfg.checkLeaseHeld()
	}
	if t == nil || t.GetClusterId() == s.cfg.Spec.GetClusterId() {
		return t.GetLastRollback(), nil
	}
	const event = "its cluster was replaced"
	if !s.cfg.hasState() || t.GetHashSeed() != s.cfg.Spec.GetHashSeed() {
		return 0, rpcerr.Fenced(ns.GetName(), event)
	}
	if err := s.cfg.checkLeaseHeld(); err != nil {
		return 0, err
	}
	lease := s.cfg.StateLease.Get()
	// The caller may have read ns before the takeover loaded the last snapshot.
	loaded := s.cfg.Meta.Namespaces.ByID(ns.GetId())
	minGeneration := max(lease.GetMinGeneration(), loaded.GetMinGeneration())
	if t.GetGeneration() < minGeneration || t.GetGeneration() >= lease.GetGeneration() {
		return 0, rpcerr.Fenced(ns.GetName(), event)
	}
	return 0, nil
}

// CheckNoSuccessor returns a status error if a successor may have accepted writes from this
// cluster's clients. That is possible only after a clean stop, since any other takeover fences
// them. A cluster that is started again does not know of the successor until it has read the state,
// and its empty upload queues say nothing about those writes.
func (s *Service) CheckNoSuccessor(ctx context.Context) error {
	if !s.cfg.StateLease.Get().GetReleased() {
		return nil
	}
	switch r, _ := s.readNewest(ctx); {
	case r == nil:
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_AWAITING_LEASE, s.cfg.permitDuration()/8,
			"this cluster has released the lease on state %s, and cannot read whether another has taken it; "+
				"see kvctl cluster health", s.cfg.name())
	case r.GetClusterId() != s.cfg.Spec.GetClusterId():
		return errReplaced(s.cfg.name(), describeLeaseHolder(r))
	}
	return nil
}

// FencedTimelines returns a function that reports whether the clients of a writable namespace with
// a timeline are known to be fenced. It is meant for health checks.
func (s *Service) FencedTimelines(ctx context.Context, ns *kvdv1.NamespaceInfo) func(*kvdv1.Timeline) bool {
	var current *kvdv1.Timeline
	if ns.GetMinGeneration() > 0 {
		current, _ = s.NewTimeline(ctx, ns) // health checks report a shard without a leader anyway
	}
	return func(t *kvdv1.Timeline) bool {
		known, err := s.ResolveTimeline(ns, t)
		if err != nil {
			return rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_CLIENT_FENCED
		}
		return current != nil && known != current.GetLastRollback()
	}
}

// RecordRollback must succeed before a namespace is rolled back. It makes the cluster's successors
// fence the namespace's clients that were opened in this cluster or an earlier one.
func (s *Service) RecordRollback(ctx context.Context, namespace uint32) error {
	req := &kvdv1.UpdateNamespaceRequest{NamespaceId: namespace, MinGeneration: s.Generation() + 1}
	_, err := s.cfg.Meta.UpdateNamespace(ctx, req)
	return err
}

// rollbacksSavedLocked reports whether the snapshot that r names is known to show all rollbacks
// that this cluster has begun.
func (t *leaderTerm) rollbacksSavedLocked(r *kvdv1.StateRecord) bool {
	saved := map[uint32]uint64{}
	if r.GetSnapshot().GetName() == t.mu.snapshotName {
		for _, ns := range t.mu.snapshot.GetCluster().GetNamespaces() {
			saved[ns.GetId()] = ns.GetMinGeneration()
		}
	}
	return !slices.ContainsFunc(t.cfg.Meta.Namespaces.List(), func(ns *kvdv1.NamespaceInfo) bool {
		return ns.GetMinGeneration() > max(r.GetGeneration(), saved[ns.GetId()])
	})
}

// setReleased records in the meta group whether the newest record may be released. It must be set
// before such a record is sent, and cleared only after another has been written.
func (t *leaderTerm) setReleased(ctx context.Context, released bool) error {
	previous := t.cfg.StateLease.Get()
	if previous.GetReleased() == released {
		return nil
	}
	lease := proto.CloneOf(previous)
	lease.Released = released
	return t.proposeLease(ctx, previous, &kvdv1.StateOp{Lease: lease})
}
