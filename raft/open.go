package raft

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
)

// reconcile durably updates the log to match the state machine and returns the new log state. It
// repairs two conditions that a crash or a first start can leave:
//
//   - The state is ahead of the log or diverges from it, because a snapshot or the initial state
//     was installed but the log was not reset.
//   - The commit index is below the applied index, because commit indexes are not synced.
//
// Any other mismatch is an error.
func reconcile(g GroupID, log LogStore, ls LogState, st AppliedState) (LogState, error) {
	if st.Index < ls.Truncated {
		return ls, fmt.Errorf("raft: group %d: %w: the applied state is at index %d but the "+
			"log begins after index %d",
			g, ErrLogLost, st.Index, ls.Truncated)
	}
	if c := ls.Hard.GetCommit(); c > ls.Last && c > st.Index {
		return ls, fmt.Errorf("raft: group %d: %w: index %d was committed but the log ends at %d; "+
			"this replica must be rebuilt from its peers under a new node id", g, ErrLogLost, c, ls.Last)
	}
	reset, err := needsReset(g, log, ls, st)
	if err != nil {
		return ls, err
	}
	if !reset && ls.Hard.GetCommit() >= st.Index {
		return ls, nil
	}
	hs := &raftpb.HardState{
		Term:   new(max(ls.Hard.GetTerm(), st.Term)),
		Vote:   new(uint64(0)),
		Commit: new(max(ls.Hard.GetCommit(), st.Index)),
	}
	if hs.GetTerm() == ls.Hard.GetTerm() {
		*hs.Vote = ls.Hard.GetVote()
	}
	batch := log.NewBatch()
	if reset {
		// The reset discards any committed entries after the snapshot. The leader resends them.
		*hs.Commit = st.Index
		if err := batch.Reset(g, st.Index, st.Term); err != nil {
			batch.Discard()
			return ls, fmt.Errorf("raft: group %d: reset log: %w", g, err)
		}
		ls.Truncated = st.Index
		ls.TruncatedTerm = st.Term
		ls.Last = st.Index
	}
	if err := batch.SetHardState(g, hs); err != nil {
		batch.Discard()
		return ls, fmt.Errorf("raft: group %d: write hard state: %w", g, err)
	}
	if err := batch.Commit(true); err != nil {
		return ls, fmt.Errorf("raft: group %d: write hard state: %w", g, err)
	}
	ls.Hard = hs
	return ls, nil
}

// needsReset reports whether the applied state is ahead of the log or diverges from it.
func needsReset(g GroupID, log LogStore, ls LogState, st AppliedState) (bool, error) {
	if st.Index > ls.Last {
		return true, nil
	}
	if st.Index == 0 {
		return false, nil
	}
	term := ls.TruncatedTerm
	if st.Index > ls.Truncated {
		var err error
		if term, err = log.Term(g, st.Index); err != nil {
			return false, fmt.Errorf("raft: group %d: read term of entry %d: %w", g, st.Index, err)
		}
	} else if term != st.Term {
		return false, fmt.Errorf("raft: group %d: entry %d has term %d in the log and %d in "+
			"the applied state: the log and the state belong to different replicas", g, st.Index, term, st.Term)
	}
	// If the terms differ, the log still holds a deposed leader's uncommitted entries, which the
	// snapshot has superseded. The log must then be reset although it reaches the snapshot's index.
	return term != st.Term, nil
}
