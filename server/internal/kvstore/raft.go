package kvstore

import (
	"errors"
	"fmt"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/access/clientsession"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/kvstore/snapshot"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// commitDelay is how long a shard's leader may delay sending a new commit index. Only stale reads
// notice it. It spans many writes even of a single caller, which followers then apply together.
const commitDelay = 50 * time.Millisecond

// MessageSender is the part of raft.Transport that does not involve snapshots. peer.Transport
// implements it.
type MessageSender interface {
	Send(raft.NodeID, []raft.GroupMessage)
	SendHeartbeat(raft.NodeID, raft.NodeHeartbeat)
}

// raftTransport implements raft.Transport.
type raftTransport struct {
	MessageSender
	// snapshots returns the snapshot manager. It is looked up late, because the manager needs the
	// Raft host, which needs this transport. Raft sends nothing until both exist.
	snapshots func() *snapshot.Manager
}

func (t raftTransport) SendSnapshot(to raft.NodeID, g raft.GroupID, m *raftpb.Message, done func(ok bool)) {
	t.snapshots().SendSnapshot(to, g, m, done)
}

// snapshotReplicas adapts a replica.Manager, which returns a concrete *raft.Group, to
// snapshot.Replicas.
type snapshotReplicas struct{ manager *replica.Manager }

func (r snapshotReplicas) Group(id raft.GroupID) (snapshot.Group, *fsm.StateMachine) {
	return r.manager.Group(id)
}

// groupShare divides the node's memory budget for pending Raft entries among its groups. It returns
// the bytes per group, or 0 if there is no limit. Each group needs its own limit because, after a
// restart, all groups load entries from their logs at the same time.
func groupShare(backlog uint64, shards uint32) uint64 {
	if backlog == 0 {
		return 0
	}
	return min(max(backlog/uint64(shards), 256<<10), 16<<20)
}

// newHost returns a Raft host without groups.
func (s *Store) newHost(messages MessageSender) (*raft.Host, error) {
	c := s.cluster
	cfg := s.cfg.Raft
	cfg.NodeID = raft.NodeID(c.Members.NodeID())
	cfg.Log = replica.NewLogStore(s.Engine)
	cfg.Transport = raftTransport{messages, func() *snapshot.Manager { return s.Snapshots }}
	cfg.Clock = s.cfg.Clock
	cfg.Logger = s.cfg.Logger
	// A leader sends five heartbeats per election timeout. Every active group sends its own, so one
	// heartbeat per tick would outnumber the appends of a bulk load.
	cfg.HeartbeatTicks = max(cfg.ElectionTicks/5, 1)
	cfg.CommitDelay = commitDelay

	perGroup := groupShare(cfg.MaxBacklogBytes, c.Members.Spec().GetShards())
	cfg.MaxInflightBytes = perGroup
	cfg.MaxApplyingBytes = perGroup / 2
	cfg.MaxMessageBytes = min(perGroup, 1<<20)

	// The log that is kept for followers must give way before the node has to refuse writes.
	cfg.DiskLow = func() bool { return c.Disk.ReadOnlyReason() != "" || c.Disk.FullReason() != "" }
	cfg.DiskAdmits = c.Disk.AdmitsAppend
	cfg.IsDamage = func(err error) bool { return errors.Is(err, engine.ErrCorrupt) }
	cfg.Hooks = raft.Hooks{
		OnDamaged: func(_ raft.GroupID, err error) { s.Alarm.Raise(err) },
		OnLeaderChange: func(raft.GroupID, raft.NodeID, uint64) {
			s.metrics.elections.Inc()
			s.RoutesChanged.Notify()
		},
		OnDiverged: func(g raft.GroupID, err error) { s.Integrity.ReportDivergence(g, err) },
		OnFatal:    func(g raft.GroupID, err error) { s.cfg.Life.Fail(fmt.Errorf("raft group %d failed: %w", g, err)) },
	}
	return raft.NewHost(cfg)
}

// ReplicaStates implements clientsession.Replicas.
func (s *Store) ReplicaStates() map[uint32]clientsession.ReplicaState {
	states := map[uint32]clientsession.ReplicaState{}
	for _, r := range s.Replicas.All() {
		st := r.Raft.Status()
		states[r.Number] = clientsession.ReplicaState{
			Leader:     uint64(st.Leader),
			ServedTerm: r.ServedTerm(),
			ConfigID:   st.ConfigID,
			Slot:       r.Record.Slot(),
		}
	}
	return states
}

// LocalRoute implements clientsession.Replicas.
func (s *Store) LocalRoute(shard, namespace uint32) *kvdv1.Route {
	r := s.Replicas.Get(shard)
	if r == nil {
		return nil
	}
	st := r.Raft.Status()
	route := &kvdv1.Route{
		Shard:          shard,
		LeaderNode:     uint64(st.Leader),
		ConfigId:       st.ConfigID,
		Voters:         st.Conf.GetVoters(),
		VotersOutgoing: st.Conf.GetVotersOutgoing(),
		Local:          &kvdv1.LocalReplica{Slot: r.Record.Slot(), Record: layout.AppendRecord(nil, r.Record.Load())},
	}
	space := r.Space(namespace)
	if space == nil {
		return route
	}
	if table, gen, ok := space.Table(); ok {
		route.Local.Table = &kvdv1.IndexTable{
			LayoutGen: gen,
			TableId:   table.ID,
			Region:    table.Place.Region,
			Offset:    table.Place.Offset,
			Buckets:   table.Buckets,
			Overflow:  table.Overflow,
		}
	}
	return route
}
