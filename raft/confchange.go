package raft

import (
	"fmt"

	"go.etcd.io/raft/v3/confchange"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"
)

// decodeConfChange decodes a V1 or V2 configuration change entry.
func decodeConfChange(e *raftpb.Entry) (*raftpb.ConfChangeV2, error) {
	if e.GetType() == raftpb.EntryConfChange {
		var cc raftpb.ConfChange
		if err := proto.Unmarshal(e.GetData(), &cc); err != nil {
			return nil, err
		}
		return cc.AsV2(), nil
	}
	var cc raftpb.ConfChangeV2
	if err := proto.Unmarshal(e.GetData(), &cc); err != nil {
		return nil, err
	}
	return &cc, nil
}

// changerFor returns a Changer initialized with conf.
func changerFor(conf *raftpb.ConfState) (confchange.Changer, error) {
	c := confchange.Changer{Tracker: tracker.MakeProgressTracker(1, 0)}
	cfg, progress, err := confchange.Restore(c, conf)
	if err != nil {
		return c, err
	}
	c.Tracker.Config, c.Tracker.Progress = cfg, progress
	return c, nil
}

// checkConfState validates conf. The core panics on an invalid configuration.
func checkConfState(conf *raftpb.ConfState) error {
	c, err := changerFor(conf)
	if err != nil {
		return err
	}
	// Convert the configuration back and compare it with the original. This catches errors such as
	// a node that is listed twice.
	got := c.Tracker.ConfState()
	return got.Equivalent(conf)
}

// afterConfChange returns the result of applying cc to conf, or an error if the core would panic on
// cc. It is deterministic, so all replicas reach the same result.
func afterConfChange(conf *raftpb.ConfState, cc *raftpb.ConfChangeV2) (*raftpb.ConfState, error) {
	c, err := changerFor(conf)
	if err != nil {
		return nil, err
	}
	switch t := cc.GetTransition(); t {
	case raftpb.ConfChangeTransitionAuto, raftpb.ConfChangeTransitionJointImplicit,
		raftpb.ConfChangeTransitionJointExplicit:
	default:
		return nil, fmt.Errorf("unknown joint consensus transition type %d", t)
	}
	t := &c.Tracker
	if cc.LeaveJoint() {
		t.Config, t.Progress, err = c.LeaveJoint()
	} else if autoLeave, joint := cc.EnterJoint(); joint {
		t.Config, t.Progress, err = c.EnterJoint(autoLeave, cc.GetChanges()...)
	} else {
		t.Config, t.Progress, err = c.Simple(cc.GetChanges()...)
	}
	if err != nil {
		return nil, err
	}
	return t.ConfState(), nil
}

// proposeConfLocked validates a configuration change and proposes it. etcd/raft then performs its
// own checks and may still reject the change.
func (g *Group) proposeConfLocked(w *Proposal) {
	if _, err := afterConfChange(g.config.Load().conf, w.conf); err != nil {
		w.complete(outcome{err: fmt.Errorf("raft: group %d: %w: %w", g.id, ErrConfChangeRefused, err)})
		return
	}
	_ = g.stepProposalsLocked([]*Proposal{w})
}

// autoLeaves reports whether c is a joint configuration that the leader should leave automatically.
func (c *config) autoLeaves() bool {
	return c.conf.GetAutoLeave() && len(c.conf.GetVotersOutgoing()) > 0
}

// leaveJointLocked proposes to leave a joint configuration. The core normally does this itself, but
// it drops the proposal during a leadership transfer and retries only after applying another entry.
// An idle group would therefore stay in the joint configuration.
func (g *Group) leaveJointLocked() {
	c := &g.mu.core
	if g.config.Load().autoLeaves() && c.ticks%uint64(g.h.cfg.ElectionTicks) == 0 && g.applied.Load() == c.last {
		_ = g.core.ProposeConfChange(&raftpb.ConfChangeV2{}) // if dropped, a later tick retries
	}
}

// noteJoinedLocked records the log index at which a configuration change added each new node. A new
// replica starts from a snapshot that includes the change. If that node acknowledges a lower index,
// the message must therefore come from an earlier replica that it has since deleted.
func (g *Group) noteJoinedLocked(index uint64, next *config) {
	if g.mu.core.leadTerm == 0 {
		return
	}
	was := g.config.Load()
	next.eachOther(g.h.cfg.NodeID, func(n NodeID) {
		if !was.has(n) {
			g.mu.joined[n] = index
		}
	})
}
