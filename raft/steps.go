package raft

// Steps runs a Host's background work one step at a time on the calling goroutine, for
// deterministic simulation. The Host must never be started. The methods block only on the disk and
// return false if there was no work.
type Steps struct{ h *Host }

// Steps returns a handle that lets a simulation run h's background work one step at a time.
func (h *Host) Steps() Steps { return Steps{h} }

// Tick advances the host's logical clock by one tick.
func (s Steps) Tick() { s.h.tick() }

// Write commits the queued log writes in one batch and delivers the Raft messages that waited for
// them.
func (s Steps) Write() bool { return s.h.writer.step() }

// Apply applies one group's next entries or snapshot.
func (s Steps) Apply() bool { return s.h.applyStep(false) }

// Work processes one group that was handed off to the workers.
func (s Steps) Work() bool { return s.h.workStep(false) }

// Truncate truncates one group's log if it exceeds the retention limits.
func (s Steps) Truncate() bool { return s.h.truncateStep(false) }

// SendDeferred sends the deferred commit notifications.
func (s Steps) SendDeferred() bool { return s.h.flushCommits() }
