package raft

import "sync/atomic"

// Stats holds a host's current group counts and its cumulative counters.
type Stats struct {
	Groups int
	// Quiesced is the number of idle groups that have stopped ticking.
	Quiesced int

	LogBatches         uint64 // log batches written
	LogSyncs           uint64 // log batches synced
	LogEntries         uint64
	TermChanges        uint64
	LeaderStarts       uint64 // elections won by local replicas
	MessagesOut        uint64 // excluding node heartbeats
	SendCalls          uint64
	DroppedFull        uint64 // messages dropped because an inbox was full
	DroppedInvalid     uint64 // malformed or misaddressed messages
	DroppedNoGroup     uint64
	SnapshotsInstalled uint64
	Truncations        uint64
	DiskStalls         uint64 // ticks at which a log write had exceeded the election timeout
	Wakes              uint64 // times that a quiesced group woke
	NodeHeartbeatsIn   uint64
	NodeHeartbeatsOut  uint64
	WorkerHandoffs     uint64 // times a busy group was handed off to a worker
}

type counters struct {
	logBatches, logSyncs, logEntries            atomic.Uint64
	terms, leaderStarts                         atomic.Uint64
	messagesOut, sendCalls                      atomic.Uint64
	droppedFull, droppedInvalid, droppedNoGroup atomic.Uint64
	snapsInstalled, truncations                 atomic.Uint64
	diskStalls, wakes, handoffs                 atomic.Uint64
	nodeHeartbeatsIn, nodeHeartbeatsOut         atomic.Uint64
}

// Stats returns the host's current statistics.
func (h *Host) Stats() Stats {
	c := &h.count
	s := Stats{
		LogBatches:         c.logBatches.Load(),
		LogSyncs:           c.logSyncs.Load(),
		LogEntries:         c.logEntries.Load(),
		TermChanges:        c.terms.Load(),
		LeaderStarts:       c.leaderStarts.Load(),
		MessagesOut:        c.messagesOut.Load(),
		SendCalls:          c.sendCalls.Load(),
		DroppedFull:        c.droppedFull.Load(),
		DroppedInvalid:     c.droppedInvalid.Load(),
		DroppedNoGroup:     c.droppedNoGroup.Load(),
		SnapshotsInstalled: c.snapsInstalled.Load(),
		Truncations:        c.truncations.Load(),
		DiskStalls:         c.diskStalls.Load(),
		Wakes:              c.wakes.Load(),
		NodeHeartbeatsIn:   c.nodeHeartbeatsIn.Load(),
		NodeHeartbeatsOut:  c.nodeHeartbeatsOut.Load(),
		WorkerHandoffs:     c.handoffs.Load(),
	}
	for _, g := range h.groupList() {
		s.Groups++
		if g.quiesced.Load() != 0 {
			s.Quiesced++
		}
	}
	return s
}
