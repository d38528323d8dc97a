package writeback

import (
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// A shutdownState says what a node that is shutting down waits for in one namespace. shutdown.go
// describes the protocol and its two stages.
//
//	first stage:   announcing, serving, paused      ->  served
//	second stage:  confirming, flushing, lingering  ->  finished
//
// Each report of the queue's leader can move the node between any of the three waiting states of
// its stage, because a writer can connect or another node can fail at any time. Only shutdown.stop
// leads from the first stage to the second.
type shutdownState string

const (
	// In stateAnnouncing, no writer is known to need the node. The node waits for a confirmed report,
	// because the nodes that seem to stay may be about to get their own signals.
	stateAnnouncing shutdownState = "announcing"
	// In stateServing, a write in progress needs the node, or a connected writer would need it.
	stateServing shutdownState = "serving"
	// In statePaused, no writer needs the node now, but too few nodes stay to take the next write.
	// The node waits for savePause in case a job begins another file.
	statePaused shutdownState = "paused"
	// In stateServed, the first stage is over for this namespace.
	stateServed shutdownState = "served"

	// In stateConfirming, no write is known to depend on the node. The node waits for a confirmed
	// report, because a node that has the other copies may have failed.
	stateConfirming shutdownState = "confirming"
	// In stateFlushing, writes depend on the node, and are being uploaded or moved to other nodes.
	stateFlushing shutdownState = "flushing"
	// In stateLingering, the node could exit without losing a write, but others would get errors.
	// Either its vote keeps a leader available to nodes that still need their last report or an
	// upload notice, or it has copies of uploaded values to which the leader still directs readers.
	stateLingering shutdownState = "lingering"
	// In stateFinished, nothing needs the node any longer, or its wait has timed out.
	// shutdown.leavesWrites says whether acknowledged writes are left.
	stateFinished shutdownState = "finished"
)

// isStopping reports whether s belongs to the second stage.
func (s shutdownState) isStopping() bool {
	return s == stateConfirming || s == stateFlushing || s == stateLingering || s == stateFinished
}

// endsStage reports whether s is the last state of its stage.
func (s shutdownState) endsStage() bool { return s == stateServed || s == stateFinished }

// A shutdownReport says what in one namespace depends on this node.
type shutdownReport struct {
	backlog    *kvdv1.Backlog
	dependence *kvdv1.Dependence
	// confirmed means that the report rests on a poll of all members that is recent enough to end the
	// current stage (invariant 2 in shutdown.go).
	confirmed bool
	// queueUnknown means that no leader has responded, and that this node cannot tell what is queued.
	queueUnknown bool
}

// hasDirtyData reports whether acknowledged writes may depend on the node's copies or on its vote.
func (r shutdownReport) hasDirtyData() bool {
	needsVote := r.dependence.GetQuorumShutsDown() && r.backlog.GetChanges() > 0
	return needsVote || r.queueUnknown || r.dependence.GetDirtyPieces() > 0
}

// A stopwatch measures the time since it was last reset.
type stopwatch struct{ start time.Time }

func (w *stopwatch) reset()                 { w.start = time.Now() }
func (w *stopwatch) elapsed() time.Duration { return time.Since(w.start) }

// A shutdown is the state machine that decides how long this node waits for one namespace. It does
// no I/O, and is not safe for concurrent use.
type shutdown struct {
	timeout  time.Duration // Config.FlushTimeout
	isServer bool

	state  shutdownState
	report shutdownReport // the latest one

	// lastQueued is the log index of the leader's latest report that had queued changes. A replica
	// that has not applied that index cannot stand in for the leader.
	lastQueued uint64
	// sentBytes is the highest Backlog.SentBytes since the queue last shrank. An upload that fails and
	// sends the same bytes again therefore does not count as progress.
	sentBytes int64

	// The stopwatches measure the timeouts of the waiting states.
	stage       stopwatch // since the stage began
	idle        stopwatch // since the stage began, or the node was last serving or flushing
	uploadStall stopwatch // since dirty data last made progress, or none depended on the node
	writeStall  stopwatch // since unfinished writes last made progress, or none depended on the node
}

// newShutdown returns the state machine of a node that was told to exit at the time signaled.
func newShutdown(namespace string, timeout time.Duration, isServer bool, signaled time.Time) *shutdown {
	return &shutdown{
		timeout:     timeout,
		isServer:    isServer,
		state:       stateAnnouncing,
		report:      shutdownReport{backlog: &kvdv1.Backlog{Namespace: namespace}},
		stage:       stopwatch{signaled},
		idle:        stopwatch{signaled},
		uploadStall: stopwatch{signaled},
		writeStall:  stopwatch{signaled},
	}
}

// stop begins the second stage. The node must already refuse new copies.
func (s *shutdown) stop() {
	s.state = stateConfirming
	s.report.confirmed = false
	s.stage.reset()
	s.idle.reset()
}

// update advances s with the leader's response to a request that was sent at the time asked.
func (s *shutdown) update(resp *kvdv1.AnnounceShutdownResponse, asked time.Time) {
	r := shutdownReport{backlog: resp.GetBacklog(), dependence: resp.GetDependence()}
	if r.dependence != nil && r.dependence.PollAgeMs != nil {
		pollAge := time.Duration(r.dependence.GetPollAgeMs()) * time.Millisecond
		r.confirmed = s.acceptsPoll(asked.Add(-pollAge))
	}
	if r.backlog.GetChanges() > 0 {
		s.lastQueued = r.backlog.GetThrough()
	}
	s.noteProgress(s.report, r)
	s.advance(r)
}

// updateWithoutLeader advances s after no leader has responded. The node must then assume that no
// other node stays, so that every queued change depends on it. known says whether b is up to date,
// and hasWriters whether a writer is connected to this node.
func (s *shutdown) updateWithoutLeader(b *kvdv1.Backlog, known, hasWriters bool) {
	s.advance(shutdownReport{
		backlog:      b,
		dependence:   &kvdv1.Dependence{QuorumShutsDown: true, TooFewStay: true, WritersConnected: hasWriters},
		confirmed:    s.acceptsPoll(time.Now()),
		queueUnknown: !known,
	})
}

// acceptsPoll reports whether a poll that began at the given time can confirm a report.
func (s *shutdown) acceptsPoll(began time.Time) bool {
	earliest := s.stage.start
	if !s.state.isStopping() {
		earliest = earliest.Add(signalSkew)
	}
	return !began.Before(earliest)
}

// noteProgress restarts the timeouts of whatever has made progress between two reports.
func (s *shutdown) noteProgress(previous, current shutdownReport) {
	queueShrank := current.backlog.GetChanges() < previous.backlog.GetChanges()
	if queueShrank || current.backlog.GetSentBytes() > s.sentBytes {
		s.sentBytes = current.backlog.GetSentBytes()
		s.uploadStall.reset()
	}
	// An upload that waits for a late request to expire (task.go) is not stalled. It resumes after
	// Config.RequestLifetime, which can be longer than the timeout.
	dirtyMoved := current.dependence.GetDirtyPieces() < previous.dependence.GetDirtyPieces()
	if dirtyMoved || current.backlog.GetAwaitsLateRequest() {
		s.uploadStall.reset()
	}
	openMoved := current.dependence.GetOpenPieces() < previous.dependence.GetOpenPieces()
	if openMoved || current.dependence.GetReceiving() {
		s.writeStall.reset()
	}
}

// advance makes r the latest report, and moves to the state that follows from it.
func (s *shutdown) advance(r shutdownReport) {
	// Data that has only now come to depend on the node gets the full timeout.
	if !s.report.hasDirtyData() {
		s.uploadStall.reset()
	}
	if s.report.dependence.GetOpenPieces() == 0 {
		s.writeStall.reset()
	}
	s.report = r

	if s.state.isStopping() {
		s.state = s.nextInSecondStage()
	} else {
		s.state = s.nextInFirstStage()
	}
	if s.state == stateServing || s.state == stateFlushing {
		s.idle.reset()
	}
}

func (s *shutdown) nextInFirstStage() shutdownState {
	dep := s.report.dependence
	// A connected writer may be about to save, or may be waiting for its uploads before it goes on.
	expectsWrite := dep.GetWritersConnected() && (s.stage.elapsed() < s.timeout || s.isUploading())
	switch {
	case s.stage.elapsed() >= maxServeTimeouts*s.timeout:
		return stateServed
	case s.isWriting(), dep.GetTooFewStay() && expectsWrite:
		return stateServing
	case dep.GetTooFewStay() && s.idle.elapsed() < min(savePause, s.timeout):
		return statePaused
	case !s.report.confirmed:
		return stateAnnouncing
	}
	return stateServed
}

func (s *shutdown) nextInSecondStage() shutdownState {
	dep := s.report.dependence
	othersNeedVote := s.isServer && dep.GetQuorumShutsDown() && dep.GetOtherNodes() > 0
	othersNeedNode := othersNeedVote || dep.GetCachedPieces() > 0
	switch {
	case s.isUploading(), s.isWriting():
		return stateFlushing
	case s.report.hasDirtyData():
		return stateFinished // The uploads have stalled.
	case !s.report.confirmed && s.stage.elapsed() < max(s.timeout, pollLimit):
		return stateConfirming
	case s.report.confirmed && othersNeedNode && s.idle.elapsed() < s.timeout:
		return stateLingering
	}
	return stateFinished
}

// isUploading reports whether acknowledged writes depend on the node, and are making progress.
func (s *shutdown) isUploading() bool {
	return s.report.hasDirtyData() && s.uploadStall.elapsed() < s.timeout
}

// isWriting reports whether unfinished writes depend on the node, and are making progress. A client
// that was killed leaves unfinished writes that never make progress.
func (s *shutdown) isWriting() bool {
	return s.report.dependence.GetOpenPieces() > 0 && s.writeStall.elapsed() < s.timeout
}

// leavesWrites reports whether acknowledged writes could be lost if the node, which must be in the
// second stage, exited now. Without a confirmed report, any queued change could be lost.
func (s *shutdown) leavesWrites() bool {
	return s.report.hasDirtyData() || (!s.report.confirmed && s.report.backlog.GetChanges() > 0)
}
