package raft

import (
	"fmt"
	"sync"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// coreStorage implements etcdraft.Storage for one group. etcd/raft reads it under the group's lock
// while the log writer updates its bounds.
type coreStorage struct {
	group GroupID
	log   LogStore
	hard  *raftpb.HardState // loaded at open, for InitialState

	mu struct {
		sync.Mutex
		// Invariant: truncated <= applied.Index, truncated <= last. Entries
		// (truncated, last] can be read from the log store.
		truncated, truncatedTerm uint64
		last                     uint64
		// The entries in [lastTermFrom, last] all have the term lastTerm. A lastTerm of 0 means
		// that their term is not cached.
		lastTermFrom, lastTerm uint64
		// applied is the state machine's progress, used as snapshot metadata.
		applied AppliedState
		// resetting is set between installing a snapshot and updating the log bounds above. During
		// that time the log store may already be empty.
		resetting bool
	}
}

var _ etcdraft.Storage = (*coreStorage)(nil)

func newCoreStorage(g GroupID, log LogStore, ls LogState, st AppliedState) *coreStorage {
	s := &coreStorage{group: g, log: log, hard: ls.Hard}
	s.mu.truncated = ls.Truncated
	s.mu.truncatedTerm = ls.TruncatedTerm
	s.mu.last = ls.Last
	s.mu.applied = st
	return s
}

// InitialState is called once, when the group's RawNode is created.
func (s *coreStorage) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	conf := s.appliedState().Conf
	if conf == nil {
		conf = &raftpb.ConfState{}
	}
	return s.hard, conf, nil
}

// Entries implements etcdraft.Storage.
func (s *coreStorage) Entries(lo, hi, maxBytes uint64) ([]*raftpb.Entry, error) {
	first, last := s.bounds()
	switch {
	case lo < first:
		return nil, etcdraft.ErrCompacted
	case hi > last+1:
		return nil, etcdraft.ErrUnavailable
	}
	ents, err := s.log.Entries(s.group, lo, hi, maxBytes)
	if err == nil && len(ents) > 0 {
		return ents[:len(ents):len(ents)], nil
	}
	// The log may have been truncated concurrently.
	if first, _ := s.bounds(); lo < first {
		return nil, etcdraft.ErrCompacted
	}
	if err == nil {
		err = fmt.Errorf("raft: log of group %d is missing entry %d; it should hold entries [%d, %d]",
			s.group, lo, first, last)
	}
	return nil, logReadError{err}
}

// logReadError marks a failed read of the log. etcd/raft panics with it, but it is a storage fault
// rather than a bug, so Group.guard reports it without a stack trace.
type logReadError struct{ error }

func (e logReadError) Unwrap() error { return e.error }

// Term implements etcdraft.Storage.
func (s *coreStorage) Term(i uint64) (uint64, error) {
	s.mu.Lock()
	truncated := s.mu.truncated
	truncatedTerm := s.mu.truncatedTerm
	last := s.mu.last
	lastTermFrom, lastTerm := s.mu.lastTermFrom, s.mu.lastTerm
	s.mu.Unlock()
	switch {
	case i < truncated:
		return 0, etcdraft.ErrCompacted
	case i == truncated:
		return truncatedTerm, nil
	case i > last:
		return 0, etcdraft.ErrUnavailable
	case lastTerm != 0 && i >= lastTermFrom:
		return lastTerm, nil
	}
	term, err := s.log.Term(s.group, i)
	if err != nil {
		if first, _ := s.bounds(); i < first {
			return 0, etcdraft.ErrCompacted
		}
		return 0, logReadError{err}
	}
	return term, nil
}

// LastIndex implements etcdraft.Storage.
func (s *coreStorage) LastIndex() (uint64, error) {
	_, last := s.bounds()
	return last, nil
}

// FirstIndex implements etcdraft.Storage.
func (s *coreStorage) FirstIndex() (uint64, error) {
	first, _ := s.bounds()
	return first, nil
}

// Snapshot returns metadata for the current applied state. If the transport streams a newer state,
// it updates the metadata to match.
func (s *coreStorage) Snapshot() (*raftpb.Snapshot, error) {
	st := s.appliedState()
	if st.Index == 0 {
		return nil, etcdraft.ErrSnapshotTemporarilyUnavailable
	}
	return &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		ConfState: proto.Clone(st.Conf).(*raftpb.ConfState),
		Index:     new(st.Index),
		Term:      new(st.Term),
	}}, nil
}

func (s *coreStorage) bounds() (first, last uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.truncated + 1, s.mu.last
}

func (s *coreStorage) appliedState() AppliedState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.applied
}

func (s *coreStorage) setApplied(index, term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if index > s.mu.applied.Index {
		s.mu.applied.Index, s.mu.applied.Term = index, term
	}
}

func (s *coreStorage) setAppliedState(st AppliedState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.applied = st
}

// appended records that the durable log now ends with the given entry.
func (s *coreStorage) appended(last *raftpb.Entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.last = last.GetIndex()
	if last.GetTerm() != s.mu.lastTerm {
		s.mu.lastTermFrom = last.GetIndex()
		s.mu.lastTerm = last.GetTerm()
	}
}

// truncate advances the log's first index. It must be called before the entries are deleted, so
// that readers never see a gap.
func (s *coreStorage) truncate(index, term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if index > s.mu.truncated {
		s.mu.truncated, s.mu.truncatedTerm = index, term
	}
}

func (s *coreStorage) reset(index, term uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.truncated = index
	s.mu.truncatedTerm = term
	s.mu.last = index
	s.mu.resetting, s.mu.lastTerm = false, 0
}

// installed records an installed snapshot. It must be called before the log is reset.
func (s *coreStorage) installed(st AppliedState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.applied, s.mu.resetting = st, true
}

// mayBeDeleted reports whether truncation or a snapshot can explain a missing entry.
func (s *coreStorage) mayBeDeleted(index uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.resetting || index <= s.mu.truncated
}
