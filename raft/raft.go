package raft

import (
	"errors"

	"go.etcd.io/raft/v3/raftpb"
)

// GroupID identifies a Raft group. The meta group has ID 0; the others are data shards.
type GroupID uint64

// NodeID identifies a node and its replica in each group. A node has at most one replica per group,
// and node IDs are never reused.
type NodeID uint64

var (
	// ErrNotLeader means that this replica is not the leader or is transferring leadership. Nothing
	// was proposed. Retry on the leader reported by Status.
	ErrNotLeader = errors.New("raft: not the leader")
	// ErrOutcomeUnknown means that the proposal may or may not be applied. Retry only idempotent
	// operations.
	ErrOutcomeUnknown = errors.New("raft: outcome unknown")
	// ErrOverloaded means that the proposal was rejected because the backlog of uncommitted entries
	// is too large. Retry with backoff.
	ErrOverloaded = errors.New("raft: too many uncommitted proposals")
	// ErrNoGroup means that this node has no replica of the group.
	ErrNoGroup = errors.New("raft: group not found on this node")
	// ErrClosed means that the host or group has stopped.
	ErrClosed = errors.New("raft: closed")
	// ErrNotReady means that a new leader has not yet applied an entry from its own term. Retry
	// shortly.
	ErrNotReady = errors.New("raft: not ready")
)

// Entry is a committed log entry other than a configuration change.
type Entry struct {
	Index uint64
	Term  uint64
	Data  []byte // shared with the log; must not be modified
}

// StateMachine is a group's replicated state. It also publishes the control record that clients
// read over RDMA. The host calls it in the order the read protocol requires; see DESIGN.md.
//
// Apply, ApplyConfig and InstallSnapshot never run concurrently with each other. SetTerm and
// SetServing may run concurrently with them, are called under the group's lock, and must not block.
type StateMachine interface {
	// Open returns the current applied state. It is called before any other method. If the state
	// is damaged (see Config.IsDamage) but its position is known, Open returns both.
	Open() (AppliedState, error)
	// SetTerm publishes a new term before any message or log write of that term is dispatched.
	// Terms never decrease.
	SetTerm(term uint64)
	// SetServing publishes the control record's served_term. The value is T once this replica is
	// the leader of term T and has applied an entry from T. When the replica steps down, the value
	// is reset to 0 before any further message is dispatched.
	SetServing(term uint64)
	// BeginConfig publishes the log index of a configuration change as the control record's
	// config_id. It is called before the change takes effect in etcd/raft.
	BeginConfig(index uint64)
	// ApplyConfig atomically stores the configuration and the applied index.
	ApplyConfig(index, term uint64, conf *raftpb.ConfState) error
	// Apply applies committed entries in order and advances the applied index. The through and
	// throughTerm parameters are the new applied index and its term. Empty entries and
	// configuration changes are omitted. Before returning, Apply must make the entries visible in
	// the arena and then in the engine. results[i] is returned to the proposer of entries[i]; an
	// entry that was already applied is skipped and has a nil result.
	//
	// The entries up to through all have the term throughTerm. An error stops the host, unless it
	// is damage; see Config.IsDamage.
	Apply(entries []Entry, through, throughTerm uint64) (results []any, err error)
	// InstallSnapshot durably replaces the state with a received snapshot and returns the new
	// applied state. data is the opaque payload set by the transport.
	InstallSnapshot(meta *raftpb.SnapshotMetadata, data []byte) (AppliedState, error)
	// DropSnapshot releases a received snapshot that will not be installed, for example because it
	// is stale. It may be called under the group's lock and must not block. It is not called for
	// the pending snapshots of a removed group.
	DropSnapshot(data []byte)
	// DurableApplied returns the applied index that would survive a crash. The log may be truncated
	// up to it.
	DurableApplied() (uint64, error)
	// StateBytes estimates the size of a snapshot. It limits how much log is retained for slow
	// followers.
	StateBytes() (uint64, error)
}

// AppliedState describes the progress of a state machine.
type AppliedState struct {
	Index    uint64 // index of the last applied entry
	Term     uint64 // term of the last applied entry
	ConfigID uint64 // index of the last configuration entry applied
	Conf     *raftpb.ConfState
}

// LogState describes a group's stored log.
type LogState struct {
	Hard *raftpb.HardState // nil if never written
	// The log holds the entries in (Truncated, Last].
	Truncated     uint64
	TruncatedTerm uint64
	Last          uint64
}

// LogStore stores the logs of all groups.
type LogStore interface {
	// Open returns the state of a group's log.
	Open(g GroupID) (LogState, error)
	// NewBatch starts a batch.
	NewBatch() LogBatch
	// Entries returns the entries in [lo, hi), limited to about maxBytes but at least one. The
	// caller must not modify them.
	Entries(g GroupID, lo, hi, maxBytes uint64) ([]*raftpb.Entry, error)
	// Term returns the term of an entry in (Truncated, Last]. It may succeed although the entry's
	// data is damaged, but only if the entry is not a configuration change.
	Term(g GroupID, index uint64) (uint64, error)
}

// LogBatch collects log writes for several groups and commits them atomically.
type LogBatch interface {
	// Append stores entries, replacing all existing entries from the first new index on.
	Append(g GroupID, entries []*raftpb.Entry) error
	SetHardState(g GroupID, hs *raftpb.HardState) error
	// Truncate removes the entries up to and including the given index. The term parameter is the
	// term of the entry at that index.
	Truncate(g GroupID, index, term uint64) error
	// Reset empties the log after a snapshot is installed. The next entry will be at index+1.
	Reset(g GroupID, index, term uint64) error
	// Commit writes the batch and, if sync is set, waits until it is durable. The batch cannot be
	// reused.
	Commit(sync bool) error
	// Discard drops an uncommitted batch.
	Discard()
}

// GroupMessage is a message between replicas of a group.
type GroupMessage struct {
	Group   GroupID
	Message *raftpb.Message
	// Quiesce, on a heartbeat or its response, is the log index at which the sender is ready to
	// quiesce, or 0. See quiesce.go.
	Quiesce uint64
}

// Transport carries messages to other nodes.
type Transport interface {
	// Send queues messages without blocking or modifying them. It drops messages that it cannot
	// queue and reports the loss with Host.ReportUnreachable.
	Send(to NodeID, msgs []GroupMessage)
	// SendSnapshot streams the group's state to a follower and then delivers m, with its metadata
	// updated to match the streamed state. It never blocks and calls the done callback exactly
	// once.
	SendSnapshot(to NodeID, g GroupID, m *raftpb.Message, done func(ok bool))
	// SendHeartbeat queues hb for the peer's Host.Heartbeat without blocking. It may silently drop
	// hb, but must not delay it longer than group messages.
	SendHeartbeat(to NodeID, hb NodeHeartbeat)
}
