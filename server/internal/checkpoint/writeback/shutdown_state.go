package writeback

import (
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// pollLimit is how long a leader may take to finish a poll of all members and make another, if some
// of them hang.
const pollLimit = 5 * time.Second

// A shutdown decides from the leader's answers how long a stopping node waits for one namespace.
// The protocol is described in shutdown.go.
type shutdown struct {
	timeout time.Duration
	began   time.Time
	stopped time.Time // when the second stage began, or zero

	// These fields describe the latest answer.
	backlog    *kvdv1.Backlog
	dependence *kvdv1.Dependence
	polled     time.Time // the answer reflects the state of all nodes at this time or later
	unknown    bool      // whether no leader answered, and this node cannot tell what is queued
	// lastQueued is the highest log index at which the leader has said that changes were queued.
	lastQueued uint64
	// sentBytes is the most that has been sent of the queued changes. A retry that sends the same
	// bytes again is no progress.
	sentBytes int64

	uploaded time.Time // when dirty data last made progress, or none depended on the node
	written  time.Time // when open pieces last made progress
	served   time.Time // when a write last needed the node
}

func newShutdown(namespace string, timeout time.Duration, began time.Time) *shutdown {
	return &shutdown{
		timeout:  timeout,
		began:    began,
		backlog:  &kvdv1.Backlog{Namespace: namespace},
		uploaded: began,
		written:  began,
		served:   began,
	}
}

// stop begins the second stage.
func (d *shutdown) stop() { d.stopped = time.Now() }

func (d *shutdown) isStopping() bool { return !d.stopped.IsZero() }

// update records the leader's answer to a question that was asked at the given time.
func (d *shutdown) update(resp *kvdv1.AnnounceShutdownResponse, asked time.Time) {
	b := resp.GetBacklog()
	dep := resp.GetDependence()
	d.polled = time.Time{}
	if dep != nil && dep.PollAgeMs != nil {
		d.polled = asked.Add(-time.Duration(dep.GetPollAgeMs()) * time.Millisecond)
	}
	if b.GetChanges() > 0 {
		d.lastQueued = b.GetThrough()
	}
	shrunk := b.GetChanges() < d.backlog.GetChanges()
	if shrunk || b.GetSentBytes() > d.sentBytes {
		d.sentBytes = b.GetSentBytes()
		d.uploaded = time.Now()
	}
	if !d.needsOrigin() || dep.GetDirtyPieces() < d.dependence.GetDirtyPieces() {
		d.uploaded = time.Now()
	}
	// This wait ends by itself, but can be longer than the timeout.
	if b.GetAwaitsLateRequest() {
		d.uploaded = time.Now()
	}
	moved := dep.GetOpenPieces() < d.dependence.GetOpenPieces()
	appeared := d.dependence.GetOpenPieces() == 0
	if moved || appeared || dep.GetReceiving() {
		d.written = time.Now()
	}
	d.backlog = b
	d.dependence = dep
	d.unknown = false
}

// updateWithoutLeader records that no leader has answered. Every queued change then depends on this
// node, for all that it knows. known says whether b is up to date, and writers whether any is
// connected to this node.
func (d *shutdown) updateWithoutLeader(b *kvdv1.Backlog, known, writers bool) {
	if !d.needsOrigin() {
		d.uploaded = time.Now()
	}
	d.backlog = b
	d.dependence = &kvdv1.Dependence{QuorumShutsDown: true, TooFewStay: true, WritersConnected: writers}
	d.polled = time.Now()
	d.unknown = !known
}

// needsOrigin reports whether acknowledged writes depend on the node until they are uploaded or
// moved.
func (d *shutdown) needsOrigin() bool {
	queued := d.dependence.GetQuorumShutsDown() && d.backlog.GetChanges() > 0
	return queued || d.unknown || d.dependence.GetDirtyPieces() > 0
}

// isRecent reports whether less than the timeout has passed since t.
func (d *shutdown) isRecent(t time.Time) bool { return time.Since(t) < d.timeout }

// isUploading reports whether acknowledged writes depend on the node, and are making progress.
func (d *shutdown) isUploading() bool { return d.needsOrigin() && d.isRecent(d.uploaded) }

// isWriting reports whether unfinished writes depend on the node, and are making progress. Those of
// a client that was killed make none.
func (d *shutdown) isWriting() bool {
	return d.dependence.GetOpenPieces() > 0 && d.isRecent(d.written)
}

// servesWriters reports whether the node should remain in the first stage.
func (d *shutdown) servesWriters() bool {
	if time.Since(d.began) >= maxServeTimeouts*d.timeout {
		return false
	}
	// A connected writer may be about to save, or be waiting for the uploads before it goes on.
	expected := d.dependence.GetWritersConnected() && (d.isRecent(d.began) || d.isUploading())
	tooFewStay := d.dependence.GetTooFewStay()
	if d.isWriting() || (tooFewStay && expected) {
		d.served = time.Now()
		return true
	}
	paused := tooFewStay && time.Since(d.served) < min(savePause, d.timeout)
	return paused || d.polled.Before(d.began.Add(signalSkew))
}

// isNeeded reports whether the node should remain in the second stage.
func (d *shutdown) isNeeded(isServer bool) bool {
	if d.needsOrigin() || d.isWriting() {
		d.served = time.Now()
		return d.isUploading() || d.isWriting()
	}
	if d.polled.Before(d.stopped) {
		return time.Since(d.stopped) < max(d.timeout, pollLimit)
	}
	// What remains loses no write, but spares other nodes and clients an error.
	awaited := isServer && d.dependence.GetQuorumShutsDown() && d.dependence.GetOtherNodes() > 0
	needed := awaited || d.dependence.GetCachedPieces() > 0
	return needed && (d.isRecent(d.stopped) || d.isRecent(d.served))
}

// leavesWrites reports whether acknowledged writes may depend on the node, at the end of the second
// stage.
func (d *shutdown) leavesWrites() bool {
	return d.needsOrigin() || (d.polled.Before(d.stopped) && d.backlog.GetChanges() > 0)
}
