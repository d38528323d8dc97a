package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
)

// Members describes the nodes of the cluster and verifies their identity.
type Members interface {
	Self() *kvdv1.Identity
	Node(id uint64) *kvdv1.NodeRecord
	Nodes() (nodes []*kvdv1.NodeRecord, index uint64)
	IsMember(identity *kvdv1.Identity, id uint64) bool
	CheckPeer(from *kvdv1.Identity, toIncarnation uint64) error
}

// Disk reports why there is no space for a new replica. See datadir.DiskMonitor.
type Disk interface {
	FullReason() string
}

// Config configures a Manager.
type Config struct {
	// FS and Dir locate the inventory.
	FS  vfs.FS
	Dir string

	Identity *datadir.Identity
	Engine   *engine.Engine
	Arena    *arena.Arena
	Host     *raft.Host
	Meta     *fsm.StateMachine // the cluster's metadata; nil on a cache node, which runs no Raft group

	// OnChange is called when a replica is added or removed, or when its shard's leader or Raft
	// membership changes. It must not block.
	OnChange func()
	// OnRemove is called after a replica is closed and before its data is deleted.
	OnRemove func()
	// OnUnreadable is called by Open for each replica that is too damaged to be opened.
	OnUnreadable func(error)

	Members Members
	Disk    Disk
	Life    *lifecycle.State
	Clock   clock.Clock
	Logger  *slog.Logger
}

// Manager owns the local replicas and implements the Replica and Configuration RPCs.
type Manager struct {
	cfg      Config
	replicas atomic.Pointer[map[uint32]*Replica] // copy-on-write, under mu
	// unreadable holds the shards whose stored replicas are too damaged to be opened. Only Open
	// modifies it.
	unreadable map[uint32]bool

	// mu is held for the whole creation or removal of a replica, including disk I/O.
	mu struct {
		sync.Mutex
		inventory inventory
	}
}

// Open adds the meta group and all stored shard replicas to cfg.Host. It returns datadir.ErrInvalid
// if a replica's Raft log or applied state is missing. If a shard's replica is present but too
// corrupt to open, Open leaves it closed and succeeds, because other shards may need this node for
// their quorums.
func Open(cfg Config) (*Manager, error) {
	m := &Manager{cfg: cfg, unreadable: map[uint32]bool{}}
	m.replicas.Store(&map[uint32]*Replica{})
	if cfg.Meta == nil {
		return m, nil
	}
	if err := m.openAll(); err != nil {
		return nil, err
	}
	return m, nil
}

func (m *Manager) openAll() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.recoverInventoryLocked(); err != nil {
		return err
	}
	if m.cfg.Engine.TornLog() {
		m.cfg.Logger.Warn(
			"the last write to the log is unreadable; this node votes only once its peers have shown where their logs end")
	}
	// Opening a replica allocates a record in memory that clients read to check its Raft term. Open
	// the replicas in shard order, so that one RDMA read can fetch the records of adjacent shards.
	groups := []uint64{0}
	for _, shard := range slices.Sorted(maps.Keys(m.mu.inventory)) {
		// OpenLog reads the metadata of both the Raft log and the state machine, so this one call
		// detects corruption in either.
		if _, err := m.cfg.Engine.OpenLog(uint64(shard)); errors.Is(err, engine.ErrCorrupt) {
			m.keepClosed(shard, err)
		} else {
			groups = append(groups, uint64(shard))
		}
	}
	if err := m.initStores(groups); err != nil {
		return err
	}
	_, err := m.cfg.Host.AddGroup(raft.GroupConfig{
		ID:            0,
		StateMachine:  m.cfg.Meta,
		InDoubt:       m.cfg.Engine.TornLog(),
		NoCommitDelay: true, // every server acts on its own replica of the metadata
	})
	if err != nil {
		return fmt.Errorf("open meta group: %w", err)
	}
	for _, shard := range groups[1:] {
		if err := m.openLocked(uint32(shard), 0); errors.Is(err, engine.ErrCorrupt) {
			m.keepClosed(uint32(shard), err)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// keepClosed records that a shard's replica cannot be opened, because its Raft membership, vote or
// position in the log is unreadable. Its peers see the replica as down.
func (m *Manager) keepClosed(shard uint32, cause error) {
	m.unreadable[shard] = true
	m.cfg.Logger.Error("replica is unreadable and stays closed", "shard", shard, "err", cause)
	m.cfg.OnUnreadable(cause)
}

// Get returns the local replica of a shard, or nil.
func (m *Manager) Get(shard uint32) *Replica { return (*m.replicas.Load())[shard] }

// All returns the local shard replicas, ordered by shard.
func (m *Manager) All() []*Replica {
	return slices.SortedFunc(maps.Values(*m.replicas.Load()), func(a, b *Replica) int {
		return cmp.Compare(a.Number, b.Number)
	})
}

// Group returns the Raft group and state machine of a shard or, for ID 0, of the cluster's
// metadata. Both belong to the same replica, and both are nil if there is none.
func (m *Manager) Group(id raft.GroupID) (*raft.Group, *fsm.StateMachine) {
	if id == 0 {
		return m.cfg.Host.Group(0), m.cfg.Meta
	}
	if r := m.Get(uint32(id)); r != nil && id <= math.MaxUint32 {
		return r.Raft, r.StateMachine
	}
	return nil, nil
}

// groups iterates over all of this node's Raft groups, including the meta group.
func (m *Manager) groups(yield func(*raft.Group, *fsm.StateMachine) bool) {
	if m.cfg.Meta != nil && !yield(m.Group(0)) {
		return
	}
	for _, r := range m.All() {
		if !yield(r.Raft, r.StateMachine) {
			return
		}
	}
}

// SweepPending deletes the snapshots that Raft rejected. It must be called periodically.
func (m *Manager) SweepPending() {
	for _, sm := range m.groups {
		if err := sm.SweepPending(); err != nil {
			m.cfg.Logger.Warn("failed to delete rejected snapshot; will retry at next start",
				"shard", sm.ID, "err", err)
		}
	}
}

// InDoubt returns the Raft groups whose local replicas may lack entries that they acknowledged,
// because the last write to the node's Raft log was unreadable at startup. See
// raft.GroupConfig.InDoubt.
func (m *Manager) InDoubt() (groups []uint32) {
	for g := range m.groups {
		if g.Status().InDoubt {
			groups = append(groups, uint32(g.ID()))
		}
	}
	return groups
}

// ClearTornLog clears the engine's record that the last write to the Raft log was unreadable, once
// every replica has learned from its peers that it lacks no committed entry. While the record
// exists, every replica must repeat that check after each restart. ClearTornLog must be called
// periodically.
func (m *Manager) ClearTornLog() {
	if !m.cfg.Engine.TornLog() || len(m.InDoubt()) > 0 || len(m.unreadable) > 0 {
		return
	}
	if err := m.cfg.Engine.ClearTornLog(); err != nil {
		m.cfg.Logger.Warn("failed to record that the log is complete; will retry", "err", err)
		return
	}
	m.cfg.Logger.Info("no other replica has the unreadable write at the end of the log, or it has been replicated again")
}

// TransferLeadership transfers leadership of each group that this node leads to the most up-to-date
// active voter; see raft.Status.BestFollower. It returns when all transfers have finished or ctx is
// done.
//
// The nodes in catchingUp are chosen only if there is no other. This node is about to stop, and an
// election would take longer and might choose them too.
func (m *Manager) TransferLeadership(ctx context.Context, catchingUp []uint64) {
	caughtUp := func(node uint64) bool { return !slices.Contains(catchingUp, node) }
	var wg sync.WaitGroup
	var transferred, retained atomic.Int64
	for g := range m.groups {
		if st := g.Status(); st.Leading {
			wg.Go(func() {
				to := cmp.Or(st.BestFollowerOf(caughtUp), st.BestFollower())
				if to != 0 && g.TransferLeader(ctx, to) == nil {
					transferred.Add(1)
				} else {
					retained.Add(1)
				}
			})
		}
	}
	wg.Wait()
	m.cfg.Logger.Info("leadership transfer finished", "transferred", transferred.Load(), "retained", retained.Load())
}

// Close deletes all incoming snapshots. It must be called after the Raft host is closed and before
// the engine is.
func (m *Manager) Close() (err error) {
	for _, sm := range m.groups {
		err = errors.Join(err, sm.Close())
	}
	return err
}

func (m *Manager) openLocked(shard uint32, createdAt uint64) error {
	log, err := m.cfg.Engine.OpenLog(uint64(shard))
	if err != nil {
		return err
	}
	record, err := m.cfg.Arena.NewRecord(uint64(shard), m.cfg.Identity.NodeID, log.Hard.GetTerm())
	if err != nil {
		return err
	}
	if m.cfg.Arena.RecordsLeft() == 0 {
		m.cfg.Logger.Warn("all control records (one is used per replica) are used up; " +
			"this node cannot accept new replicas until it is restarted")
	}
	r := &Replica{opened: m.cfg.Clock.Now(), createdAt: createdAt}
	r.Shard = fsm.NewShard(fsm.ShardConfig{
		Number:    shard,
		HashSeed:  m.cfg.Identity.Spec.GetHashSeed(),
		NumShards: m.cfg.Identity.Spec.GetShards(),
		Store:     m.cfg.Engine.Group(uint64(shard)),
		Arena:     m.cfg.Arena,
		Record:    record,
		OnChange:  m.cfg.OnChange,
	})
	r.Raft, err = m.cfg.Host.AddGroup(raft.GroupConfig{
		ID: raft.GroupID(shard), StateMachine: r.StateMachine, InDoubt: createdAt == 0 && m.cfg.Engine.TornLog(),
	})
	if err != nil {
		record.Retire()
		return fmt.Errorf("open shard %d: %w", shard, err)
	}
	m.publishLocked(shard, r)
	return nil
}

// publishLocked sets the replica that Get returns for the shard. A nil r removes it.
func (m *Manager) publishLocked(shard uint32, r *Replica) {
	next := maps.Clone(*m.replicas.Load())
	if r == nil {
		delete(next, shard)
	} else {
		next[shard] = r
	}
	m.replicas.Store(&next)
	m.cfg.OnChange()
}

// createLocked creates an empty replica at the request of the shard's leader. term is that leader's
// term, and configID identifies the Raft membership that it has.
func (m *Manager) createLocked(shard uint32, term, configID uint64) error {
	if err := m.setStateLocked(shard, stateCreating); err != nil {
		return err
	}
	if err := m.createStores(shard, term); err != nil {
		return err
	}
	if err := m.setStateLocked(shard, stateOpen); err != nil {
		return err
	}
	if err := m.openLocked(shard, configID); err != nil {
		return err
	}
	m.cfg.Logger.Info("created replica", "shard", shard)
	return nil
}

// removeLocked closes replica r and deletes its data. On failure, removeLocked stops the node,
// because r is left partially removed. The node completes the removal when it restarts.
func (m *Manager) removeLocked(r *Replica) (err error) {
	defer func() {
		if err != nil && !errors.Is(err, raft.ErrClosed) {
			m.cfg.Life.Fail(fmt.Errorf("remove replica of shard %d: %w", r.Number, err))
		}
	}()
	if err := m.setStateLocked(r.Number, stateRemoving); err != nil {
		return err
	}
	r.Retire()
	m.publishLocked(r.Number, nil)
	if err := m.cfg.Host.RemoveGroup(r.Raft.ID()); err != nil {
		return err
	}
	r.FreeMemory()
	if err := r.Close(); err != nil {
		return err
	}
	m.cfg.OnRemove()
	if err := m.destroyLocked(r.Number); err != nil {
		return err
	}
	m.cfg.Logger.Info("removed replica", "shard", r.Number)
	return nil
}

func (m *Manager) checkPeer(from *kvdv1.Identity, toIncarnation uint64) error {
	if err := m.cfg.Members.CheckPeer(from, toIncarnation); err != nil {
		return err
	}
	if !m.cfg.Life.Ready() {
		return rpcerr.ErrStarting
	}
	return nil
}

// Replica reports the progress of a local replica, first creating an empty one if requested.
func (m *Manager) Replica(_ context.Context, req *kvdv1.ReplicaRequest) (*kvdv1.ReplicaResponse, error) {
	if err := m.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	shard := req.GetShard()
	if shard == 0 || shard > m.cfg.Identity.Spec.GetShards() {
		return nil, rpcerr.Invalid("shard %d does not exist", shard)
	}
	if m.cfg.Meta == nil {
		return nil, rpcerr.Invalid("node %d is a cache node and holds no replicas", m.cfg.Identity.NodeID)
	}
	if req.GetCreate() {
		if err := m.ensureEmpty(shard, req.GetTerm(), req.GetConfigId()); err != nil {
			return nil, err
		}
	}
	r := m.Get(shard)
	if r == nil {
		return &kvdv1.ReplicaResponse{}, nil
	}
	st := r.Raft.Status()
	return &kvdv1.ReplicaResponse{Exists: true, Applied: st.Applied, LastIndex: st.LastIndex}, nil
}

// ensureEmpty creates an empty replica, replacing any existing one, unless the requesting leader's
// term or Raft membership is stale.
func (m *Manager) ensureEmpty(shard uint32, term, configID uint64) error {
	if m.unreadable[shard] {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_CORRUPT,
			"cannot replace the unreadable replica of shard %d on node %d; wait until the node is rebuilt",
			shard, m.cfg.Identity.NodeID)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if r := m.Get(shard); r != nil {
		switch st := r.Raft.Status(); {
		case st.Applied == 0 && st.LastIndex == 0 && r.createdAt == configID:
			// The replica is empty and was created under the same Raft membership, so an earlier
			// attempt of this request created it. An empty replica from another membership is
			// replaced instead, because an outdated snapshot for it may still be in flight.
			return nil
		case st.Term > term || st.ConfigID > configID:
			return rpcerr.Invalid(
				"shard %d: stale request from term %d, configuration %d; replica is at term %d, configuration %d",
				shard, term, configID, st.Term, st.ConfigID)
		}
		if err := m.removeLocked(r); err != nil {
			return rpcerr.ErrShuttingDown
		}
	}
	// Check disk space after removing the old replica, which may have freed enough.
	if full := m.cfg.Disk.FullReason(); full != "" {
		return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_EXHAUSTED, time.Second,
			"cannot create replica of shard %d on node %d: %s", shard, m.cfg.Identity.NodeID, full)
	}
	if err := m.createLocked(shard, term, configID); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_EXHAUSTED, "failed to create replica of shard %d: %v", shard, err)
	}
	return nil
}

// Configuration returns a shard's current Raft membership. It succeeds only on the shard's leader.
func (m *Manager) Configuration(
	ctx context.Context, req *kvdv1.ConfigurationRequest,
) (*kvdv1.ConfigurationResponse, error) {
	if err := m.checkPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	r := m.Get(req.GetShard())
	if r == nil {
		return nil, rpcerr.NoReplica(req.GetShard())
	}
	if _, err := r.Raft.ReadIndex(ctx); err != nil {
		return nil, rpcerr.FromRaft(err, r.Number, r.Raft)
	}
	return &kvdv1.ConfigurationResponse{Self: m.cfg.Members.Self(), Report: r.Report()}, nil
}

// Stats describes each local replica for the scheduler, which decides where the cluster's replicas
// go.
func (m *Manager) Stats() (all []*kvdv1.ReplicaStats) {
	for _, r := range m.All() {
		st := r.Raft.Status()
		stats := &kvdv1.ReplicaStats{Report: r.Report(), IsLeader: r.ServedTerm() != 0, Applying: st.Behind(st.Applied)}
		if stats.IsLeader {
			stats.Copies = r.CopiesByNode()
			stats.Lagging = st.Lagging()
		}
		if stored, err := r.Store.Meta(); err == nil {
			stats.Bytes = stored.Bytes
		}
		all = append(all, stats)
	}
	return all
}
