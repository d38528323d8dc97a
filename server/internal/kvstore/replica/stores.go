package replica

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
)

// initStores writes the initial state of Raft groups that have never been opened, and returns an
// error unless each of the others has both a Raft log and applied state. A replica that has lost
// its log has also lost its term and vote, and could vote twice in one term if it were started.
func (m *Manager) initStores(groups []uint64) error {
	e := m.cfg.Engine
	id := m.cfg.Identity
	var wrote bool
	var empty []uint64
	for _, group := range groups {
		stored, err := e.Group(group).Meta()
		if err != nil {
			return err
		}
		log, err := e.OpenLog(group)
		if err != nil {
			return err
		}
		hasRun := stored.Applied > 0 && (id.Opened || stored.Applied != meta.InitialIndex(id.Spec, group))
		switch {
		case stored.Conf == nil && (log.Hard != nil || id.Opened):
			return dataLoss("%s has lost the state store of group %d", m.cfg.Dir, group)
		case log.Hard == nil && hasRun:
			return dataLoss("%s has lost the log store of group %d", m.cfg.Dir, group)
		case stored.Conf == nil:
			stored = initialState(id, group)
			wrote = true
			if err := m.writeState(group, stored); err != nil {
				return err
			}
		}
		if stored.Applied == 0 && log.Hard == nil {
			empty = append(empty, group)
		}
	}
	if wrote {
		if err := e.Flush(); err != nil {
			return err
		}
	}
	// Once an empty replica's applied state is durable, also write its Raft hard state. Every
	// replica then has a hard state, so a missing one always means that the Raft log was lost.
	for _, group := range empty {
		if err := m.resetLog(group, 0); err != nil {
			return err
		}
	}
	return nil
}

// initialState returns the state that a group starts from. Bootstrap members share the same state.
// A node that joined later starts empty and receives a snapshot.
func initialState(id *datadir.Identity, group uint64) engine.Meta {
	conf := &raftpb.ConfState{}
	if id.Joined != 0 {
		return engine.Meta{Conf: conf}
	}
	conf.Voters, conf.Learners = meta.InitialPlacement(id.Spec, group)
	return engine.Meta{Applied: meta.InitialIndex(id.Spec, group), AppliedTerm: 1, ConfigID: 1, Conf: conf}
}

// writeState writes a Raft group's initial applied state. The write is not durable until the engine
// is flushed.
func (m *Manager) writeState(group uint64, first engine.Meta) error {
	b := m.cfg.Engine.Group(group).NewBatch()
	err := b.SetMeta(first)
	if err == nil && group == 0 && first.Applied > 0 {
		err = meta.Bootstrap(b, m.cfg.Identity.Spec)
	}
	if err != nil {
		b.Discard()
		return err
	}
	return b.Commit()
}

// createStores initializes the Raft log and applied state of an empty replica, in the requesting
// leader's term. Starting in that term makes the replica reject a deposed leader, whose snapshot
// might lack entries that this node's previous replica acknowledged.
func (m *Manager) createStores(shard uint32, term uint64) error {
	if err := m.writeState(uint64(shard), engine.Meta{Conf: &raftpb.ConfState{}}); err != nil {
		return err
	}
	if err := m.cfg.Engine.Flush(); err != nil {
		return err
	}
	return m.resetLog(uint64(shard), term)
}

// destroyLocked deletes a closed replica's log entries, state and inventory entry.
func (m *Manager) destroyLocked(shard uint32) error {
	if err := m.resetLog(uint64(shard), 0); err != nil {
		return err
	}
	if err := m.cfg.Engine.Group(uint64(shard)).Destroy(); err != nil {
		return err
	}
	return m.setStateLocked(shard, stateAbsent)
}

// resetLog durably deletes a group's Raft log entries. If the stored term is below minTerm, it
// raises the term and clears the vote. Otherwise it keeps both.
func (m *Manager) resetLog(group, minTerm uint64) error {
	log, err := m.cfg.Engine.OpenLog(group)
	if err != nil {
		return err
	}
	term := log.Hard.GetTerm()
	vote := log.Hard.GetVote()
	if minTerm > term {
		term, vote = minTerm, 0
	}
	b := m.cfg.Engine.NewLogBatch()
	if err = b.Reset(group, 0, 0); err == nil {
		err = b.SetHardState(group, &raftpb.HardState{Term: &term, Vote: &vote, Commit: new(uint64(0))})
	}
	if err != nil {
		b.Discard()
		return err
	}
	return b.Commit(true)
}
