// Package integrity responds to corruption and divergence that a running node finds, and implements
// the RPCs that search for them.
//
// Raft assumes that a voter never forgets what it has synced, and that all replicas compute the
// same state. Disks and operators break both assumptions. A node that silently drops a damaged log
// record can help to elect a leader that lacks acknowledged writes. See Alagappan et al.,
// "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018.
//
// # Detection
//
//   - The engine verifies checksums on every read, and reports failures to the [Alarm].
//     [Monitor.RunScrubber] reads all data daily, so that damage to cold values is found too.
//   - The engine records how much of each log file it has synced. At startup, it can thus tell
//     damage from a write that a power failure interrupted, except in the very last write. If that
//     one is unreadable, the replicas ask their peers before they vote (see raft/doubt.go).
//   - Peers remember each node's latest boot and how far its log had come. A node that returns with
//     less, for example from a restored disk image, counts as damaged (package membership).
//   - Raft reports an append or a snapshot that contradicts a replica's committed entries.
//   - An operator can compare replicas. [Monitor.PrepareHash] commits an entry at which each
//     replica sets its state aside, and [Monitor.Hash] returns the hash of that state.
//
// # Corruption
//
// The unit of repair is the node, because all its Raft groups share one log and one state store.
//
//  1. [Alarm.Raise] marks the node as damaged, which its peers can see.
//  2. [Monitor.Run] transfers the node's leaderships to undamaged voters.
//  3. Once every group has a quorum of other, undamaged nodes (Monitor.replaceable), Run stops the
//     node, so that it is rebuilt from its peers.
//
// Until step 3, the node keeps voting. That is safe because a failed checksum does not make it
// forget a vote, or the index and term of an entry.
//
// For example, node 1 of three finds a bad block while node 2 is down. If node 1 stopped now, all
// shards would lose their quorum, and none could rebuild it. It therefore stays as a follower of
// node 3 until node 2 is back. If nodes 1 and 2 are both damaged, neither leaves: each marks itself
// before it asks the other, so they cannot both count on each other.
//
// # Divergence
//
// Divergence means that replicas have committed different histories. Any of them, even a minority,
// may be the only one with an acknowledged write, so divergence is never repaired automatically.
// [Monitor.ReportDivergence] halts the shard's replicas. They stay halted across restarts until an
// operator chooses among them, as docs/reference/integrity.md describes.
//
// # Rejected alternatives
//
// Fetching single damaged records from peers, as in the paper, would tolerate damage on several
// nodes at once, but needs a second repair protocol besides snapshots. Treating every unreadable
// last write as damage would need an operator after a power failure of all nodes. A second sync per
// commit would remove that ambiguity, but double the latency of writes.
package integrity

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/storage/engine"
)

const (
	divergedFile  = "diverged.json"
	retryInterval = time.Second
	haltTimeout   = 5 * time.Second
)

// Members describes this node and its peers. See membership.Manager.
type Members interface {
	Self() *kvdv1.Identity
	Connected(id uint64) bool
	HelloAll(ctx context.Context) map[uint64]*kvdv1.HelloResponse
}

// Replicas gives access to the local replicas. See replica.Manager.
type Replicas interface {
	All() []*replica.Replica
	Get(shard uint32) *replica.Replica
	Group(id raft.GroupID) (*raft.Group, *fsm.StateMachine)
}

// Copies are the files in which this node stores large values outside the Raft log. holder.Drives
// implements it.
type Copies interface {
	// Scrub verifies all those files and returns the number of damaged ones.
	Scrub(context.Context) (damaged int, err error)
}

// Config configures a Monitor.
type Config struct {
	FS       vfs.FS
	Dir      string // the data directory
	Engine   *engine.Engine
	Copies   Copies
	Alarm    *Alarm
	Members  Members
	Replicas Replicas
	Dialer   peer.Dialer
	Life     *lifecycle.State
	Logger   *slog.Logger
	Metrics  prometheus.Registerer
}

// Monitor responds to corruption on this node and to replicas that have diverged. It implements
// kvdv1.IntegrityServer, and is safe for concurrent use.
type Monitor struct {
	kvdv1.UnimplementedIntegrityServer
	cfg      Config
	scrubbed prometheus.Counter

	mu       sync.Mutex
	diverged map[uint32]string // why each shard's replica was halted; stored in divergedFile
}

// Open returns a Monitor and halts the replicas that diverged before a restart. Raft must not have
// been started yet.
func Open(cfg Config) (*Monitor, error) {
	m := &Monitor{cfg: cfg, diverged: map[uint32]string{}}
	if err := datadir.ReadRecord(cfg.FS, m.path(), &m.diverged); err != nil {
		return nil, err
	}
	for shard, reason := range m.diverged {
		m.stopReplica(shard, reason)
	}
	m.scrubbed = promauto.With(cfg.Metrics).NewCounter(prometheus.CounterOpts{
		Name: "kvd_scrubs_total", Help: "Background passes that verified all of this node's data and found no damage.",
	})
	cfg.Metrics.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "kvd_replicas_damaged", Help: "Local replicas that have diverged or are in a damaged data directory.",
	}, m.damagedReplicas))
	return m, nil
}

func (m *Monitor) damagedReplicas() float64 {
	if m.cfg.Life.Damage() != nil {
		return float64(len(m.cfg.Replicas.All()) + 1) // includes the group of the cluster's metadata
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return float64(len(m.diverged))
}

func (m *Monitor) path() string { return m.cfg.FS.PathJoin(m.cfg.Dir, divergedFile) }

// Run waits until corruption is reported. From then on it transfers the node's leaderships to
// undamaged nodes, and stops the node with a fatal error as soon as the others are able to rebuild
// it.
func (m *Monitor) Run(ctx context.Context) {
	var cause error
	select {
	case <-ctx.Done():
		return
	case cause = <-m.cfg.Alarm.first:
	}
	m.cfg.Logger.Error("found corrupt data; this node will be rebuilt once its peers have a quorum without it",
		"err", cause)
	for {
		peers := m.cfg.Members.HelloAll(ctx)
		if m.replaceable(peers) {
			m.cfg.Life.Fail(cause)
			return
		}
		m.transferLeadership(ctx, peers)
		if !syncutil.Sleep(ctx, retryInterval) {
			return
		}
	}
}

// groups returns all of this node's Raft groups, including the one for the cluster's metadata.
func (m *Monitor) groups() (groups []*raft.Group) {
	if metaGroup, _ := m.cfg.Replicas.Group(0); metaGroup != nil {
		groups = append(groups, metaGroup)
	}
	for _, r := range m.cfg.Replicas.All() {
		groups = append(groups, r.Raft)
	}
	return groups
}

// transferLeadership transfers each group that this node leads to an undamaged voter, if one is up
// to date. A leader serves reads and snapshots from its own disk, so a damaged one fails requests
// and blocks the rebuilding of other nodes.
func (m *Monitor) transferLeadership(ctx context.Context, peers map[uint64]*kvdv1.HelloResponse) {
	var transfers sync.WaitGroup
	defer transfers.Wait()
	for _, g := range m.groups() {
		st := g.Status()
		to := st.BestFollowerOf(func(node uint64) bool {
			peer := peers[node]
			return peer != nil && !peer.GetDamaged() && st.CaughtUp(node)
		})
		if to != 0 {
			// Ignore a failed transfer, because Monitor.Run calls this function again.
			transfers.Go(func() { _ = g.TransferLeader(ctx, to) })
		}
	}
}

// replaceable reports whether every local group has a quorum of other, undamaged nodes. A node
// marks itself as damaged before it queries its peers, so two damaged nodes cannot each count the
// other toward a quorum.
func (m *Monitor) replaceable(peers map[uint64]*kvdv1.HelloResponse) bool {
	unusable := func(id uint64) bool {
		return peers[id] == nil || peers[id].GetDamaged() || !m.cfg.Members.Connected(id)
	}
	hasQuorum := func(voters []uint64) bool {
		return len(voters) == 0 || len(slices.DeleteFunc(slices.Clone(voters), unusable)) > len(voters)/2
	}
	needed := func(g *raft.Group) bool {
		st := g.Status()
		return st.Halted != nil || !hasQuorum(st.Conf.GetVoters()) || !hasQuorum(st.Conf.GetVotersOutgoing())
	}
	return !slices.ContainsFunc(m.groups(), needed)
}

// ReportDivergence halts a group in which Raft found conflicting histories, on this node and on all
// voters that can be reached. It does not block.
func (m *Monitor) ReportDivergence(id raft.GroupID, cause error) {
	g, _ := m.cfg.Replicas.Group(id)
	if g == nil {
		return
	}
	self := m.cfg.Members.Self()
	nodes := append([]uint64{self.GetNodeId()}, g.Status().Conf.GetVoters()...)
	for _, node := range slices.Compact(slices.Sorted(slices.Values(nodes))) {
		req := &kvdv1.HaltRequest{ClusterId: self.GetClusterId(), NodeId: node, Shard: uint32(id), Reason: cause.Error()}
		m.cfg.Life.Go(func(ctx context.Context) {
			if err := m.sendHalt(ctx, req); err != nil {
				m.cfg.Logger.Warn("failed to halt a diverged replica", "shard", id, "peer", node, "err", err)
			}
		})
	}
}

func (m *Monitor) sendHalt(ctx context.Context, req *kvdv1.HaltRequest) error {
	if req.GetNodeId() == m.cfg.Members.Self().GetNodeId() {
		return m.halt(req.GetShard(), req.GetReason())
	}
	conn := m.cfg.Dialer.ConnTo(req.GetNodeId())
	ctx, cancel := context.WithTimeout(ctx, haltTimeout)
	defer cancel()
	_, err := kvdv1.NewIntegrityClient(conn).Halt(ctx, req, grpc.WaitForReady(true))
	return err
}

// halt stops the local replica of a shard, if there is one, and records this on disk so that the
// replica stays stopped after a restart.
func (m *Monitor) halt(shard uint32, reason string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.stopReplica(shard, reason) {
		return nil
	}
	m.diverged[shard] = reason
	return datadir.WriteRecord(m.cfg.FS, m.path(), m.diverged)
}

// stopReplica keeps a replica from voting, leading, serving reads and counting toward a read's
// quorum check. It reports whether the replica exists.
func (m *Monitor) stopReplica(shard uint32, reason string) bool {
	g, _ := m.cfg.Replicas.Group(raft.GroupID(shard))
	if g == nil {
		return false
	}
	if r := m.cfg.Replicas.Get(shard); r != nil {
		r.Retire()
	}
	g.Halt(errors.New(reason))
	m.cfg.Logger.Error("halted a diverged replica, whose data differs from the other replicas; "+
		"see docs/reference/integrity.md", "shard", shard, "reason", reason)
	return true
}

// ForgetRemoved drops replicas that no longer exist from the list of diverged replicas. It must be
// called when a replica is removed, so that a later replica of the same shard is not halted.
func (m *Monitor) ForgetRemoved() {
	m.mu.Lock()
	defer m.mu.Unlock()
	before := len(m.diverged)
	maps.DeleteFunc(m.diverged, func(shard uint32, _ string) bool {
		return shard != 0 && m.cfg.Replicas.Get(shard) == nil
	})
	if len(m.diverged) == before {
		return
	}
	if err := datadir.WriteRecord(m.cfg.FS, m.path(), m.diverged); err != nil {
		m.cfg.Logger.Warn("failed to update the list of diverged replicas", "err", err)
	}
}
