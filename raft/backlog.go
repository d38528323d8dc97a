package raft

import (
	"sync/atomic"

	etcdraft "go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// smallAppendBytes is the size of the largest append or proposal that is accepted when the backlog
// is full. The exception keeps bulk data from delaying a new leader's first entry or a
// configuration change. The per-group limits still apply.
const smallAppendBytes = 4 << 10

// backlog counts the bytes of the entries that all groups have queued for processing, writing or
// applying. The per-group limits are not enough to bound this total, because every group accepts at
// least one entry, however large.
type backlog struct {
	limit int64 // 0 means unlimited
	bytes atomic.Int64
	// loaded counts the bytes read from logs for appends that have not reached the transport yet.
	loaded atomic.Int64
}

func (b *backlog) add(entries []*raftpb.Entry)    { b.bytes.Add(dataBytes(entries)) }
func (b *backlog) remove(entries []*raftpb.Entry) { b.bytes.Add(-dataBytes(entries)) }

func (b *backlog) removeMessages(msgs []GroupMessage) {
	for _, gm := range msgs {
		b.remove(gm.Message.GetEntries())
	}
}

// admits reports whether the host may accept the entries.
func (b *backlog) admits(entries ...*raftpb.Entry) bool {
	return b.limit == 0 || b.bytes.Load() < b.limit || dataBytes(entries) <= smallAppendBytes
}

func dataBytes(entries []*raftpb.Entry) (n int64) {
	for _, e := range entries {
		n += int64(len(e.GetData()))
	}
	return n
}

// loadedShare limits backlog.loaded to 1/loadedShare of the backlog limit.
const loadedShare = 4

// throttledStorage limits the entries that leaders load for lagging followers. etcd/raft loads a
// full-size append for every response from such a follower, so a burst of delayed responses could
// exhaust memory. Over the limit, throttledStorage returns no entries; etcd/raft then sends an
// empty append and retries after a heartbeat.
//
// Its methods are called with the group's lock held.
type throttledStorage struct {
	*coreStorage
	g *Group
}

func (s throttledStorage) Entries(lo, hi, maxBytes uint64) ([]*raftpb.Entry, error) {
	g, b := s.g, &s.g.h.backlog
	if b.limit == 0 || !g.readsForFollowerLocked() {
		return g.readEntriesLocked(lo, hi, maxBytes)
	}
	if b.loaded.Load() > b.limit/loadedShare || g.repeatsProbeLocked() {
		return nil, nil
	}
	entries, err := g.readEntriesLocked(lo, hi, maxBytes)
	size := dataBytes(entries)
	b.loaded.Add(size)
	g.mu.core.loaded += size
	return entries, err
}

// readsForFollowerLocked reports whether the core is reading entries in order to send them. It also
// reads them to apply them (while building a Ready) and before it campaigns, and those reads must
// return entries.
func (g *Group) readsForFollowerLocked() bool {
	return !g.mu.core.inReady && g.core.BasicStatus().RaftState == etcdraft.StateLeader
}

// repeatsProbeLocked reports whether the core is handling a heartbeat response from a follower in
// StateProbe, whose log position it is still searching for. Each such response makes the core
// repeat its last append. An empty append finds the position just as well, so no entries need to be
// loaded.
func (g *Group) repeatsProbeLocked() (probing bool) {
	if from := g.mu.core.heartbeatFrom; from != 0 {
		g.core.WithProgress(func(id uint64, _ etcdraft.ProgressType, pr tracker.Progress) {
			probing = probing || (id == from && pr.State == tracker.StateProbe)
		})
	}
	return probing
}
