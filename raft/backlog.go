package raft

import (
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"
)

// smallAppendBytes is the size up to which appends and proposals are accepted despite a full
// backlog, so that bulk data cannot hold up new leaders or configuration changes. The per-group
// limits still apply to them.
const smallAppendBytes = 4 << 10

// backlog counts the bytes of the entries that all groups have queued for writing or applying. The
// per-group limits cannot bound it, because each admits at least one entry of any size.
type backlog struct {
	limit int64 // 0 means unlimited
	bytes atomic.Int64
}

func (b *backlog) add(entries []*raftpb.Entry)    { b.bytes.Add(dataBytes(entries)) }
func (b *backlog) remove(entries []*raftpb.Entry) { b.bytes.Add(-dataBytes(entries)) }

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
