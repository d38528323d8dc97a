package server

import (
	"fmt"
	"time"

	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/snapshot"
)

const (
	// commitDelay is how long a commit notification may wait to be piggybacked on another message.
	commitDelay = 5 * time.Millisecond
	// appendDelay is how long appends may be deferred for a follower that the quorum does not need.
	// It is added to a write's latency if a follower in the quorum fails.
	appendDelay = 2 * time.Millisecond
)

// messageSender is the part of raft.Transport that does not involve snapshots.
type messageSender interface {
	Send(raft.NodeID, []raft.GroupMessage)
	SendHeartbeat(raft.NodeID, raft.NodeHeartbeat)
}

// initReplication constructs the replica and snapshot managers.
func (n *Node) initReplication() {
	n.snapshots = snapshot.New(snapshot.Config{
		Rate: n.cfg.SnapshotRate, Conn: n.peers.ConnTo, Registerer: n.metrics.registry,
		Lookup:  func(id raft.GroupID) (snapshot.Group, *fsm.StateMachine) { return n.replicas.Group(id) },
		Members: n.members, Disk: n.disk, Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	})
	n.replicas = replica.NewManager(replica.Config{
		FS: n.cfg.FS, Dir: n.cfg.DataDir, OnChange: n.topology.Notify, OnRemove: n.snapshots.Sweep,
		Members: n.members, Disk: n.disk, Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	})
}

// openGroups creates the Raft host and opens the local replicas. A zero seed selects a random one.
func (n *Node) openGroups(messages messageSender, seed uint64) (err error) {
	transport := struct {
		messageSender
		*snapshot.Sender
	}{messages, n.snapshots.Sender}
	n.host, err = raft.NewHost(raft.Config{
		NodeID: raft.NodeID(n.id()), Log: replica.NewLogStore(n.engine), Transport: transport,
		Seed: seed, Clock: n.cfg.Clock, Logger: n.log,
		TickInterval: n.cfg.TickInterval, ElectionTicks: n.cfg.ElectionTicks, QuiesceTicks: max(n.cfg.QuiesceTicks, 0),
		CommitDelay: commitDelay, AppendDelay: appendDelay,
		LogRetainEntries: n.cfg.LogRetainEntries, LogRetainBytes: n.cfg.LogRetainBytes,
		DiskLow: func() bool { return n.disk.ReadOnlyReason() != "" },
		Hooks: raft.Hooks{
			OnLeaderChange: func(g raft.GroupID, leader raft.NodeID, term uint64) {
				n.metrics.elections.Inc()
				n.topology.Notify()
			},
			OnFatal: func(g raft.GroupID, err error) { n.life.Fail(fmt.Errorf("group %d: %w", g, err)) },
		},
	})
	if err != nil {
		return err
	}
	m := n.identity.Load().Manifest
	n.namespaces, n.registry = meta.NewNamespaces(n.arena), meta.NewRegistry(n.members.Update)
	n.shardMap = meta.NewShardMap(m, func() { n.reconciler.Wake() })
	n.reconciler = replica.NewReconciler(n.replicas, n.shardMap, n.peers)
	n.topology.Attach(n.replicas, n.shardMap)
	n.controller.Open(n.host, n.registry, n.shardMap, n.arena)
	n.meta = fsm.New(0, n.engine.Group(0), meta.State{
		Namespaces: n.namespaces, Tokens: n.tokens, Registry: n.registry, Shards: n.shardMap, Store: n.engine.Group(0),
	})
	err = n.replicas.Open(replica.Env{
		Identity: n.members.Identity(), Engine: n.engine, Arena: n.arena, Host: n.host, Meta: n.meta,
	})
	if err != nil {
		return err
	}
	*n.metaClient = meta.Client{
		Group: n.host.Group(0), Machine: n.meta, Namespaces: n.namespaces, Tokens: n.tokens,
		Dial: n.peers.MemberConn, TLSEnabled: n.cfg.TLS.Enabled(), Life: n.life, Clock: n.cfg.Clock, Logger: n.log,
	}
	n.snapshots.Open(n.engine)
	return nil
}
