package state

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// # Timelines and fenced clients
//
// A job that goes on after acknowledged writes were lost marks a checkpoint as complete that lacks
// files, and then deletes the previous one. A client cannot judge by its own writes, because one
// rank writes the completion marker for the files of others. Every client that was open when writes
// under its directory may have been lost is therefore fenced: its changes and flushes fail for good,
// and its reads go on.
//
// As in PostgreSQL, a history that has been cut short continues on a new timeline. A
// kvdv1.Timeline names a cluster, that cluster's generation, and the number of the namespace's latest
// rollback.
//
//  1. A client gets the current timeline with its first session (Service.NewTimeline), before it
//     has written anything. It never gets another, and a front end that outlives its client, such
//     as a mount, passes the timeline to the next one.
//  2. The client sends the timeline with each change and flush. Service.CheckTimeline refuses it
//     if it comes from another cluster, unless that is a predecessor since which nothing was lost.
//     The answer never changes once this cluster holds the lease, and there is none before. It also
//     refuses it once its namespace has been dropped, because nothing then says what that has lost.
//  3. The rollback's number becomes part of the change's log entry, which has no effect if a later
//     rollback has discarded a key under the client's directory (see package fsm). A flush looks for
//     such keys under its prefix, after it has read the queue.
//
// A gateway such as kvd-s3 does not know when its jobs began, so its timeline says nothing about them.
// Step 3 instead refuses its changes in the directories that have lost some, until those losses are
// resolved, and everywhere while there is a possible loss. A gateway gets one timeline for all
// namespaces when it starts (Service.GatewayTimeline). If a name has been dropped since then,
// Service.ContinueTimeline binds the gateway's clients of that name to the dropped namespace, so that
// step 2 refuses them.
//
// For example, a job saves step-2/shard, and all servers are wiped before its upload. The successor
// takes over from a record that is not released, and raises min_generation to its own generation.
// The job's clients reconnect and read on, but cannot write step-2/DONE or delete step-1.
//
// # Invariants
//
//  1. All clusters from a record's min_generation on, except its writer, have released the lease to
//     the next (leaderTerm.takeOver).
//  2. A cluster whose newest record may be released (leaderTerm.setReleased) answers no flush
//     without reading the state (Service.CheckNoSuccessor), because a successor may have accepted
//     writes from the same clients.
//  3. A namespace is rolled back only while it is on the dirty list (Service.PrepareRollback), and
//     leaves that only once a snapshot has its record of losses. A successor thus either restores
//     the record and goes on numbering the rollbacks, or fences all clients and reports a possible
//     loss.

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

// specDigests identify a cluster in its timelines. Anyone can ask for a gateway's timeline, whereas
// only authenticated callers may learn the cluster's ID and hash seed.
type specDigests struct {
	cluster string
	seed    uint64
}

func digestSpec(spec *kvdv1.ClusterSpec) specDigests {
	cluster := sha256.Sum256(fmt.Appendf(nil, "timeline cluster %s", spec.GetClusterId()))
	seed := sha256.Sum256(fmt.Appendf(nil, "timeline seed %d", spec.GetHashSeed()))
	return specDigests{cluster: hex.EncodeToString(cluster[:16]), seed: binary.BigEndian.Uint64(seed[:])}
}

// InitialTimeline returns the timeline of a namespace that has never been rolled back.
func (s *Service) InitialTimeline() *kvdv1.Timeline {
	return &kvdv1.Timeline{
		ClusterDigest: s.digests.cluster,
		SeedDigest:    s.digests.seed,
		Generation:    s.Generation(),
	}
}

// GatewayTimeline returns the timeline for a gateway that starts now. The cluster must be Restored,
// or the drops that it has yet to load would fence the gateway.
func (s *Service) GatewayTimeline() *kvdv1.Timeline {
	timeline := s.InitialTimeline()
	timeline.Gateway = true
	timeline.LastDrop = s.cfg.Meta.Namespaces.LastDrop()
	return timeline
}

// NewTimeline returns the timeline for a client that opens a writable namespace now.
func (s *Service) NewTimeline(ctx context.Context, ns *kvdv1.NamespaceInfo) (*kvdv1.Timeline, error) {
	ctx, cancel := context.WithTimeout(ctx, lastRollbackTimeout)
	defer cancel()
	lastRollback, err := s.cfg.Queues.LastRollback(ctx, ns.GetId())
	// A namespace that is not known to have been rolled back can be opened without a leader. If this
	// node's record of it is outdated, the client is fenced needlessly, which is safe.
	if err != nil && ns.GetRolledBack() {
		return nil, err
	}
	timeline := s.InitialTimeline()
	timeline.NamespaceId = ns.GetId()
	timeline.LastRollback = lastRollback
	return timeline, nil
}

// ContinueTimeline returns the timeline of a client that opens ns with the timeline t of an earlier client. If a
// boundary has since given the client's URL to ns, t counts the rollbacks of another namespace, and the result is
// fenced.
func (s *Service) ContinueTimeline(t *kvdv1.Timeline, ns *kvdv1.NamespaceInfo) *kvdv1.Timeline {
	next := proto.CloneOf(t)
	previous := s.cfg.Meta.Namespaces.ByID(t.GetNamespaceId())
	switch {
	case t.GetNamespaceId() == 0: // a gateway's timeline
		next.NamespaceId = ns.GetId()
		if id, dropped := s.cfg.Meta.Namespaces.DroppedSince(meta.PreferredName(ns), t.GetLastDrop()); dropped {
			next.NamespaceId = id
		}
	case meta.Overrides(ns, previous):
		next.NamespaceId = ns.GetId()
		next.LastRollback = math.MaxUint64 // a namespace fences the clients of a rollback that it does not know
	}
	return next
}

// CheckTimeline returns a status error if a change of clusters or a drop has fenced a timeline's clients, if that
// is not decided yet, or if this cluster was replaced. A nil timeline stands for the initial one.
func (s *Service) CheckTimeline(t *kvdv1.Timeline) error {
	if s.cfg.leaseStatus() == replaced {
		return s.cfg.checkLeaseHeld()
	}
	if id := t.GetNamespaceId(); id != 0 && s.cfg.Meta.Namespaces.Dropped(id) {
		return rpcerr.Fenced("the cluster dropped its cache, along with any record of lost writes")
	}
	if t == nil || t.GetClusterDigest() == s.digests.cluster {
		return nil
	}
	const event = "its cluster was replaced, which may have lost writes"
	if !s.cfg.hasState() || t.GetSeedDigest() != s.digests.seed {
		return rpcerr.Fenced(event)
	}
	if err := s.cfg.checkLeaseHeld(); err != nil {
		return err
	}
	lease := s.cfg.StateLease.Get()
	if t.GetGeneration() < lease.GetMinGeneration() || t.GetGeneration() >= lease.GetGeneration() {
		return rpcerr.Fenced(event)
	}
	return nil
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
// a timeline and a directory are known to be fenced. It is meant for health checks.
func (s *Service) FencedTimelines(
	ctx context.Context, ns *kvdv1.NamespaceInfo,
) func(t *kvdv1.Timeline, directory string) bool {
	var losses fsm.Losses
	if ns.GetRolledBack() {
		ctx, cancel := context.WithTimeout(ctx, lastRollbackTimeout)
		defer cancel()
		losses, _ = s.cfg.Queues.Losses(ctx, ns.GetId()) // health checks report a shard without a leader anyway
	}
	return func(t *kvdv1.Timeline, directory string) bool {
		if err := s.CheckTimeline(t); err != nil {
			return rpcerr.ReasonOf(err) == kvdv1.ErrorDetail_REASON_CLIENT_FENCED
		}
		return !t.GetGateway() && len(losses.Since(t.GetLastRollback(), []byte(directory))) > 0
	}
}

// PrepareRollback must succeed before a namespace is rolled back, so that a successor learns of the
// loss. The permit puts the namespace on the dirty list, where its queued changes keep it.
func (s *Service) PrepareRollback(ctx context.Context, namespace uint32) error {
	req := &kvdv1.UpdateNamespaceRequest{NamespaceId: namespace, RolledBack: true}
	if _, err := s.cfg.Meta.UpdateNamespace(ctx, req); err != nil {
		return err
	}
	return s.AwaitUploadable(ctx, namespace)
}

// addLosses adds the namespaces' records of losses to a snapshot. If it cannot read one, it keeps the
// saved record, notes the error in result, and returns the namespace's ID.
//
// A read would wake an idle shard. Off the dirty list, a record changes only by an acknowledgment, which
// demands a save.
func (t *leaderTerm) addLosses(
	ctx context.Context, snapshot *kvdv1.StateSnapshot, demanded bool, result saveResult,
) (unread []uint32) {
	snapshot.Losses = map[uint32]*kvdv1.Losses{}
	dirty := t.appended().GetDirty()
	for _, ns := range snapshot.GetCluster().GetNamespaces() {
		id := ns.GetId()
		saved := t.saver.saved.GetLosses()[id]
		if saved != nil {
			snapshot.Losses[id] = saved
		}
		mayDiffer := saved == nil || demanded || slices.Contains(dirty, id)
		if !ns.GetRolledBack() || !mayDiffer {
			continue
		}
		current, err := t.readLosses(ctx, id)
		if err != nil {
			result.failed[id] = fmt.Errorf("save the losses of %s: %s", ns.GetName(), rpcerr.Item(err).GetMessage())
			unread = append(unread, id)
			continue
		}
		snapshot.Losses[id] = current
	}
	return unread
}

func (t *leaderTerm) readLosses(ctx context.Context, namespace uint32) (*kvdv1.Losses, error) {
	ctx, cancel := context.WithTimeout(ctx, shardTimeout)
	defer cancel()
	losses, err := t.cfg.Queues.Losses(ctx, namespace)
	return losses.Losses, err
}

// awaitLossesSaved returns nil once the state has a namespace's current record of losses.
func (t *leaderTerm) awaitLossesSaved(ctx context.Context, namespace uint32) error {
	if !t.cfg.Meta.Namespaces.ByID(namespace).GetRolledBack() {
		return nil
	}
	current, err := t.readLosses(ctx, namespace)
	if err != nil {
		return err
	}
	t.mu.Lock()
	isNewest := t.mu.record.GetSnapshot().GetName() == t.mu.snapshotName
	saved := t.mu.snapshot.GetLosses()[namespace]
	t.mu.Unlock()
	if isNewest && proto.Equal(current, saved) {
		return nil
	}
	return t.awaitSaved(ctx, namespace)
}

// restoreLosses adds the records of losses in the snapshot that r names to those of this cluster.
func (t *leaderTerm) restoreLosses(ctx context.Context, r *kvdv1.StateRecord, snapshot *kvdv1.StateSnapshot) error {
	for id, losses := range snapshot.GetLosses() {
		req := &kvdv1.RestoreLossesRequest{NamespaceId: id, Losses: losses, Snapshot: r.GetSnapshotNumber()}
		if err := t.cfg.Queues.RestoreLosses(ctx, req); err != nil {
			return fmt.Errorf("load the losses of namespace %d: %w", id, err)
		}
	}
	return nil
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
