package server

import (
	"fmt"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/storage/engine"
)

// commitDelay is how long a follower may stay behind what is committed when nothing
// else is sent to it.
const commitDelay = 5 * time.Millisecond

// holdDelay is how long a follower that is not needed for the quorum may wait for entries,
// and how much later a write is answered when a follower that was needed fails.
const holdDelay = 2 * time.Millisecond

// openGroups opens this node's replicas, in the order of their shards: their control
// records lie in the same order, so that neighbours are read by one READ.
func (n *Node) openGroups() (err error) {
	hosting := raft.Config{
		NodeID: raft.NodeID(n.id()), Log: logStore{n.engine}, Transport: n.transport, Clock: n.cfg.Clock, Logger: n.log,
		TickInterval: n.cfg.TickInterval, ElectionTicks: n.cfg.ElectionTicks, QuiesceTicks: max(n.cfg.QuiesceTicks, 0),
		CommitDelay: commitDelay, AppendDelay: holdDelay,
		LogRetainEntries: n.cfg.LogRetainEntries, LogRetainBytes: n.cfg.LogRetainBytes,
		DiskLow: func() bool { return n.disk.ReadOnlyReason() != "" },
		Hooks: raft.Hooks{
			OnLeaderChange: func(g raft.GroupID, leader raft.NodeID, term uint64) {
				n.metrics.elections.Inc()
				n.leaders.changed()
				n.topology.Notify()
			},
			OnFatal: func(g raft.GroupID, err error) { n.life.Fail(fmt.Errorf("group %d: %w", g, err)) },
		},
	}
	if n.core != nil {
		hosting.Seed = n.core.Seed
	}
	n.host, err = raft.NewHost(hosting)
	if err != nil {
		return err
	}
	m := n.identity.Load().Manifest
	local, err := n.localGroups(m)
	if err != nil {
		return err
	}
	if err := n.ensureInitialState(m, local); err != nil {
		return err
	}
	n.namespaces, n.registry = meta.NewNamespaces(n.arena), meta.NewRegistry(n.members.Update)
	n.shardMap = meta.NewShardMap(m, n.wakeMover)
	n.topology.Attach(localReplicas{n}, n.shardMap)
	n.controller.Open(n.host, n.registry, n.shardMap, n.arena)
	n.meta = fsm.New(0, n.engine.Group(0), meta.State{
		Namespaces: n.namespaces, Tokens: n.tokens, Registry: n.registry, Shards: n.shardMap, Store: n.engine.Group(0),
	})
	for _, id := range local {
		if id == 0 {
			if _, err := n.host.AddGroup(raft.GroupConfig{ID: 0, StateMachine: n.meta}); err != nil {
				return fmt.Errorf("server: open group 0: %w", err)
			}
			*n.metaClient = meta.Client{
				Group: n.host.Group(0), Machine: n.meta, Namespaces: n.namespaces, Tokens: n.tokens,
				Dial: n.peers.MemberConn, TLSEnabled: n.cfg.TLS.Enabled(), Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
			}
			continue
		}
		if err := n.openShard(uint32(id)); err != nil {
			return err
		}
	}
	n.goOnReceiving()
	return nil
}

// localGroups lists, in order, the groups with a replica here. What a crash left half
// made or half deleted is finished first.
func (n *Node) localGroups(m *kvdv1.Manifest) ([]uint64, error) {
	moved, err := n.finishReplicas()
	if err != nil || moved != nil {
		return moved, err
	}
	groups := n.manifestGroups(m)
	return groups, n.checkList(nil, groups)
}

// manifestGroups are those that this node has as long as no list says otherwise.
func (n *Node) manifestGroups(m *kvdv1.Manifest) (groups []uint64) {
	if n.identity.Load().Joined != 0 {
		return []uint64{0}
	}
	for id := uint64(0); id <= uint64(m.GetShards()); id++ {
		voters, learners := meta.InitialPlacement(m, id)
		for _, node := range append(voters, learners...) {
			if node == n.id() {
				groups = append(groups, id)
			}
		}
	}
	return groups
}

// ensureInitialState writes, once in a directory's life, the state from which every
// replica starts: index 1 of term 1, with the configuration and, in group 0, the
// default namespace.
func (n *Node) ensureInitialState(m *kvdv1.Manifest, groups []uint64) error {
	wrote := false
	var empty []uint64
	for _, id := range groups {
		g := n.engine.Group(id)
		stored, err := g.Meta()
		if err != nil {
			return err
		}
		log, err := n.engine.OpenLog(id)
		if err != nil {
			return err
		}
		if err := n.checkWhole(id, stored, log); err != nil {
			return err
		}
		if stored.Conf != nil {
			if stored.Applied == 0 && log.Hard == nil {
				empty = append(empty, id)
			}
			continue
		}
		first := engine.Meta{Conf: &raftpb.ConfState{}} // its leader brings the rest
		bornHere := n.identity.Load().Joined == 0
		if !bornHere {
			empty = append(empty, id)
		} else {
			voters, learners := meta.InitialPlacement(m, id)
			first = engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: &raftpb.ConfState{Voters: voters, Learners: learners}}
		}
		b := g.NewBatch()
		err = b.SetMeta(first)
		if err == nil && id == 0 && bornHere {
			err = meta.Bootstrap(b, m)
		}
		if err != nil {
			b.Discard()
			return err
		}
		if err := b.Commit(); err != nil {
			return err
		}
		wrote = true
	}
	if wrote {
		if err := n.engine.Flush(); err != nil {
			return err
		}
	}
	return n.markEmpty(empty)
}

// markEmpty gives replicas that begin without anything a hard state, behind their
// durable state: from then on a log without one was lost.
func (n *Node) markEmpty(groups []uint64) error {
	if len(groups) == 0 {
		return nil
	}
	b := n.engine.NewLogBatch()
	for _, id := range groups {
		if err := b.SetHardState(id, &raftpb.HardState{Term: new(uint64(0)), Vote: new(uint64(0)), Commit: new(uint64(0))}); err != nil {
			b.Discard()
			return err
		}
	}
	return b.Commit(true)
}

// checkWhole refuses a group of which one store is missing: a replica that forgot its
// term or its vote must not take part.
func (n *Node) checkWhole(group uint64, stored engine.Meta, log engine.LogState) error {
	lost := ""
	switch {
	case stored.Conf == nil && (log.Hard != nil || n.identity.Load().Opened):
		lost = "state"
	case stored.Conf != nil && log.Hard == nil && (stored.Applied > 1 || stored.Applied == 1 && n.identity.Load().Opened):
		lost = "log"
	default:
		return nil
	}
	return fmt.Errorf("%w: %s has lost the %s store of group %d: if the store was only moved, put it back as it was; an older copy must not be used, for the node has promised things since; if it is lost, leave this node out", ErrDataDir, n.cfg.DataDir, lost, group)
}

// openShard opens this node's replica of a shard and lets it be found.
func (n *Node) openShard(number uint32) error {
	log, err := n.engine.OpenLog(uint64(number))
	if err != nil {
		return err
	}
	rec, err := n.arena.NewRecord(uint64(number), n.id(), log.Hard.GetTerm())
	if err != nil {
		return err
	}
	if n.arena.RecordsLeft() == 0 {
		n.log.Warn("this node takes in no more replicas until it is restarted: the control records of this run are used up")
	}
	m := n.identity.Load().Manifest
	sh := &replica.Replica{Opened: n.cfg.Clock.Now(), Shard: fsm.NewShard(fsm.ShardConfig{
		Number: number, HashSeed: m.GetHashSeed(), NumShards: m.GetShards(),
		Store: n.engine.Group(uint64(number)), Arena: n.arena, Record: rec, OnChange: n.topology.Notify,
	})}
	if sh.Raft, err = n.host.AddGroup(raft.GroupConfig{ID: raft.GroupID(number), StateMachine: sh.StateMachine}); err != nil {
		rec.Retire()
		return fmt.Errorf("server: open group %d: %w", number, err)
	}
	n.publishShard(number, sh)
	return nil
}
