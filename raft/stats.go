package raft

import "sync/atomic"

// Stats holds a host's current group counts and its cumulative counters.
type Stats struct {
	Groups  int
	Leading int
	// Quiesced is the number of idle groups that have stopped ticking.
	Quiesced int

	LogBatches         uint64 // log batches written
	LogSyncs           uint64 // log batches synced
	LogGroups          uint64 // groups per batch, summed over all batches
	LogEntries         uint64
	LogNanos           uint64 // time spent in LogBatch.Commit
	ApplyBatches       uint64
	AppliedEntries     uint64
	ApplyNanos         uint64 // time spent applying entries
	Proposals          uint64
	Overloaded         uint64 // proposals rejected with ErrOverloaded
	OutcomeUnknown     uint64
	ReadIndexes        uint64
	ReadIndexRounds    uint64 // ReadIndex quorum checks; concurrent reads share one
	TermChanges        uint64
	LeaderStarts       uint64 // elections won by local replicas
	MessagesIn         uint64
	MessagesOut        uint64
	SendCalls          uint64
	DroppedFull        uint64 // messages dropped because an inbox was full
	DroppedInvalid     uint64 // malformed or misaddressed messages
	DroppedNoGroup     uint64
	SnapshotsSent      uint64
	SnapshotsFailed    uint64
	SnapshotsInstalled uint64
	Truncations        uint64
	DiskStalls         uint64 // ticks at which a log write had exceeded the election timeout
	Wakes              uint64 // times that a quiesced group woke
	// Node heartbeats are not included in MessagesIn and MessagesOut.
	NodeHeartbeatsIn  uint64
	NodeHeartbeatsOut uint64
	WorkerHandoffs    uint64 // times a busy group was handed off to a worker
}

type counters struct {
	logBatches, logSyncs, logGroups, logEntries, logNanos         atomic.Uint64
	applyBatches, appliedEntries, applyNanos                      atomic.Uint64
	proposals, overloaded, unknown, reads, readRounds             atomic.Uint64
	terms, leaderStarts                                           atomic.Uint64
	messagesIn, messagesOut, sendCalls                            atomic.Uint64
	droppedFull, droppedInvalid, droppedNoGroup                   atomic.Uint64
	snapsSent, snapsFailed, snapsInstalled, truncations, handoffs atomic.Uint64
	diskStalls, wakes, nodeHeartbeatsIn, nodeHeartbeatsOut        atomic.Uint64
}

// Stats returns the host's current statistics.
func (h *Host) Stats() Stats {
	c := &h.count
	s := Stats{
		LogBatches: c.logBatches.Load(), LogSyncs: c.logSyncs.Load(), LogGroups: c.logGroups.Load(),
		LogEntries: c.logEntries.Load(), LogNanos: c.logNanos.Load(),
		ApplyBatches: c.applyBatches.Load(), AppliedEntries: c.appliedEntries.Load(), ApplyNanos: c.applyNanos.Load(),
		Proposals: c.proposals.Load(), Overloaded: c.overloaded.Load(), OutcomeUnknown: c.unknown.Load(),
		ReadIndexes: c.reads.Load(), ReadIndexRounds: c.readRounds.Load(),
		TermChanges: c.terms.Load(), LeaderStarts: c.leaderStarts.Load(),
		MessagesIn: c.messagesIn.Load(), MessagesOut: c.messagesOut.Load(), SendCalls: c.sendCalls.Load(),
		DroppedFull: c.droppedFull.Load(), DroppedInvalid: c.droppedInvalid.Load(), DroppedNoGroup: c.droppedNoGroup.Load(),
		SnapshotsSent: c.snapsSent.Load(), SnapshotsFailed: c.snapsFailed.Load(), SnapshotsInstalled: c.snapsInstalled.Load(),
		Truncations: c.truncations.Load(), DiskStalls: c.diskStalls.Load(), WorkerHandoffs: c.handoffs.Load(), Wakes: c.wakes.Load(),
		NodeHeartbeatsIn: c.nodeHeartbeatsIn.Load(), NodeHeartbeatsOut: c.nodeHeartbeatsOut.Load(),
	}
	for _, g := range h.groupList() {
		s.Groups++
		if g.role.Load().Leading {
			s.Leading++
		}
		if g.quiesced.Load() != 0 {
			s.Quiesced++
		}
	}
	return s
}
