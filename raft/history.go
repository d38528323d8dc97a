package raft

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
)

// lastCommitted returns the latest entry that is known to be committed and to be in this replica's
// history. After a restart, that is ahead of the applied state until the log has been replayed.
func (g *Group) lastCommitted() EntryID {
	if applied := g.storage.appliedState(); applied.Index >= g.recovered.Index {
		return EntryID{applied.Index, applied.Term}
	}
	return g.recovered
}

// CheckSnapshot must be called before a snapshot message m is passed to Step. If the snapshot's
// history lacks an entry that this replica has committed, CheckSnapshot halts the replica and
// returns ErrDiverged, because the replica may hold the only copy of an acknowledged write.
//
// termEnds lists the last entry of each term in that history before the snapshot's own, in order.
// The oldest terms may be omitted.
func (g *Group) CheckSnapshot(m *raftpb.Message, termEnds []EntryID) error {
	meta := m.GetSnapshot().GetMetadata()
	committed := g.lastCommitted()
	if m.GetTerm() < g.role.Load().Term || !excludes(termEnds, EntryID{meta.GetIndex(), meta.GetTerm()}, committed) {
		return nil
	}
	err := fmt.Errorf("%w: node %d committed entry %d of term %d, which the snapshot of its leader, node %d, lacks",
		ErrDiverged, g.h.cfg.NodeID, committed.Index, committed.Term, m.GetFrom())
	g.diverged(err)
	return err
}

// excludes reports whether the history that has the given term ends and last entry is certain to
// have another entry at e's index.
func excludes(termEnds []EntryID, last, e EntryID) bool {
	if e.Index > last.Index {
		return e.Term < last.Term
	}
	covering := last // the end of the term that e's index is in
	for i := len(termEnds) - 1; i >= 0; i-- {
		if termEnds[i].Index < e.Index {
			return covering.Term != e.Term
		}
		covering = termEnds[i]
	}
	// The index may be in an omitted term, which is older than all listed ones.
	return e.Term > covering.Term
}
