package raft

import (
	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// A replica is damaged if its state or the data of one of its entries is unreadable. Its term, its
// vote and the index and term of each entry are intact, so it can still vote and acknowledge
// entries, and a quorum may depend on that. It follows configuration changes, but applies nothing
// else and accepts no proposal.
//
// It refuses a transfer of leadership. It does stand for election, because its log may be the only
// one among the running replicas that can win. As leader, it only replicates that log to a follower
// and hands over.

// isDamage reports whether a replica can continue as a damaged one after err.
func (h *Host) isDamage(err error) bool { return h.cfg.IsDamage != nil && h.cfg.IsDamage(err) }

// markDamaged may be called with or without the group's lock.
func (g *Group) markDamaged(err error) {
	if g.damaged.Swap(true) {
		return
	}
	g.h.log.Error("raft: replica is damaged; it only votes and stores entries", "group", uint64(g.id), "err", err)
	if f := g.h.cfg.Hooks.OnDamaged; f != nil {
		f(g.id, err)
	}
}

// readEntriesLocked reads the log for the core, which panics at any error but ErrCompacted.
func (g *Group) readEntriesLocked(lo, hi, maxBytes uint64) ([]*raftpb.Entry, error) {
	entries, err := g.storage.Entries(lo, hi, maxBytes)
	if err == nil || !g.h.isDamage(err) {
		return entries, err
	}
	g.markDamaged(err)
	if g.readsForFollowerLocked() {
		return nil, etcdraft.ErrCompacted // makes the core send a snapshot instead
	}
	if entries, err := g.storage.Entries(lo, lo+1, maxBytes); err == nil {
		return entries, nil
	}
	// The core needs the entry only to pass it to skipEntries or to look for configuration changes,
	// so an empty one will do. LogStore.Term fails unless the entry is a normal one.
	term, termErr := g.h.cfg.Log.Term(g.id, lo)
	if termErr != nil {
		return nil, err
	}
	return []*raftpb.Entry{{Index: new(lo), Term: new(term), Type: raftpb.EntryNormal.Enum()}}, nil
}

// skipEntries is what a damaged replica does instead of applying t. It passes over the
// configuration changes that have already taken effect.
func (g *Group) skipEntries(t *applyTask) error {
	for _, e := range t.entries {
		old := g.config.Load()
		if !isConfChange(e) || e.GetIndex() <= old.id {
			continue
		}
		if _, _, err := g.switchConf(old.conf, e); err != nil {
			return err
		}
	}
	for _, m := range t.responses {
		g.inbox.addLocal(m)
	}
	return nil
}
