package origin

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	// outageAfter is how long an origin must fail, without any answer, to have a fault.
	outageAfter = 3 * time.Second
	// hungAfter is the same for requests that have neither failed nor been answered.
	hungAfter = 5 * time.Second

	// probeAfter is how long an origin must fail before it is probed. It exceeds the longest backoff and
	// the longest interval of a pacer, so that a retry goes first. A probe is not paced, and would
	// otherwise take each turn that an overloaded origin has for the retry.
	probeAfter = outageAfter / 2

	// During an outage, an origin is probed every probeInterval while it has callers, and every
	// idleProbeInterval if it has none or a probe hangs. Its failure is forgotten when it has had no
	// callers for forgetAfter.
	probeInterval     = 500 * time.Millisecond
	idleProbeInterval = 5 * time.Second
	forgetAfter       = 10 * time.Minute
	// Nobody waits for the probes of an origin that refuses requests, because callers still send
	// their own. The interval therefore grows with the age of the refusal, up to maxProbeInterval.
	maxProbeInterval = 20 * time.Second
)

// Fault describes why a node cannot use an origin.
type Fault struct {
	Err      error         // names the cause and a remedy
	Duration time.Duration // since the origin began to fail
}

// TimedOut reports whether a request that failed with err ran out of time while the origin was slow or
// silent, as opposed to answering with errors or refusing connections.
func (o *Origin) TimedOut(err error) bool {
	m := o.monitor
	m.mu.Lock()
	defer m.mu.Unlock()
	refusing := m.failure != nil && !errors.Is(m.failure, ErrStalled)
	return !refusing && (errors.Is(err, context.DeadlineExceeded) || errors.Is(err, ErrStalled))
}

// A monitor tracks whether an origin answers. During an outage, requests fail without being sent, so
// that their callers turn to other nodes, and the monitor probes the origin in their place. It
// probes with the latest request, so that one bad object cannot prolong an outage for the others.
//
// A node's reads and uploads of one URL share a monitor (see [Origin.ShareMonitor]). Different URLs do
// not, even in one store, because an answer for one would hide that another is denied.
type monitor struct {
	ctx    context.Context // of the probes
	cancel context.CancelFunc
	prober syncutil.Group
	// answered is set once the origin has answered. The origins of all requesters share it.
	answered *atomic.Bool

	mu       sync.Mutex
	inFlight int
	// silentSince is when the origin last answered or, if that is later, when it was first asked
	// after being idle. It is meaningful only if inFlight > 0 or failure != nil.
	silentSince time.Time
	failure     error // the latest since the last answer
	probe       operation
	wanted      time.Time // when probe was set
	// needed is when the current failure last affected a request other than a background check.
	needed     time.Time
	probing    bool
	probes     int    // in flight
	recoveries uint64 // the number of outages that have ended
	losses     lossRate
}

func newMonitor() *monitor {
	ctx, cancel := context.WithCancel(context.Background())
	return &monitor{ctx: ctx, cancel: cancel, answered: new(atomic.Bool)}
}

func (m *monitor) close() {
	m.cancel()
	m.prober.Close()
}

func (m *monitor) fault() *Fault {
	m.mu.Lock()
	defer m.mu.Unlock()
	silence := time.Since(m.silentSince)
	switch {
	case isMissingDir(m.failure) && time.Since(m.needed) >= forgetAfter:
		// A namespace outlives its job, whose owner may have removed the directory since.
		return nil
	case m.failure != nil && silence >= outageAfter:
		return &Fault{m.failure, silence}
	case m.inFlight > 0 && silence >= hungAfter:
		return &Fault{ErrStalled, silence}
	}
	return m.losses.fault(time.Now())
}

// silence returns how long the origin has been asked without answering.
func (m *monitor) silence() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.inFlight == 0 && m.failure == nil {
		return 0
	}
	return time.Since(m.silentSince)
}

// outage returns the cause of the current outage, if there is one, and then adopts the probe.
// Failures that are not retried, such as ErrDenied, cost callers no time and are not an outage.
func (m *monitor) outage(probe operation) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.inOutageLocked() {
		return nil
	}
	m.adoptLocked(probe)
	return m.failure
}

// takeOver adopts the probe and returns true if the origin is failing in any way.
func (m *monitor) takeOver(probe operation) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.failure != nil {
		m.adoptLocked(probe)
	}
	return m.failure != nil
}

// adoptLocked makes probe the one that decides when the failure has ended. A background check does not displace
// the probe of a client, because a bucket may serve its marks and deny its data.
func (m *monitor) adoptLocked(probe operation) {
	m.wanted = time.Now()
	switch {
	case !probe.background:
		m.probe = probe
		m.needed = m.wanted
	case time.Since(m.needed) >= forgetAfter:
		m.probe = probe
	}
}

func (m *monitor) inOutage() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.inOutageLocked()
}

func (m *monitor) inOutageLocked() bool {
	return errors.Is(m.failure, ErrUnavailable) && time.Since(m.silentSince) >= outageAfter
}

// begin records the start of an attempt.
func (m *monitor) begin() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.inFlight == 0 && m.failure == nil {
		m.silentSince = time.Now()
	}
	m.inFlight++
}

// progress records that the origin has answered or delivered data.
func (m *monitor) progress() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.progressLocked()
}

func (m *monitor) progressLocked() {
	if m.inOutageLocked() {
		m.recoveries++
	}
	m.answered.Store(true)
	m.failure = nil
	m.needed = time.Time{}
	m.silentSince = time.Now()
}

// end records the outcome of an attempt. It returns the number of outages that have ended.
func (m *monitor) end(err error, probe operation) (recoveries uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.inFlight--
	abandoned := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	switch {
	case IsFault(err):
		m.failLocked(err, probe)
		m.losses.record(err, time.Now())
	case !abandoned:
		m.progressLocked()
		m.losses.record(nil, time.Now())
	case m.failure == nil && time.Since(m.silentSince) >= time.Second:
		// Callers with short deadlines never see an attempt time out. Let a probe find out.
		m.failLocked(ErrStalled, probe)
	}
	return m.recoveries
}

func (m *monitor) failLocked(err error, probe operation) {
	m.failure = err
	m.adoptLocked(probe)
	if !m.probing {
		m.probing = m.prober.Go(m.probeWhileFailing)
	}
}

func (m *monitor) probeWhileFailing() {
	var probed time.Time
	for syncutil.Sleep(m.ctx, probeInterval) {
		m.mu.Lock()
		if time.Since(m.wanted) >= forgetAfter {
			m.failure = nil
		}
		m.probing = m.failure != nil
		done := !m.probing
		due := time.Since(m.silentSince) >= probeAfter && time.Since(probed) >= m.probePauseLocked()
		probe := m.probe
		m.mu.Unlock()
		if done {
			return
		}
		if due {
			probed = time.Now()
			m.prober.Go(func() { m.runProbe(probe) })
		}
	}
}

// probePauseLocked returns the least time between the starts of two probes.
func (m *monitor) probePauseLocked() time.Duration {
	silence := time.Since(m.silentSince)
	switch {
	case silence >= outageAfter && !errors.Is(m.failure, ErrUnavailable):
		return min(max(silence/8, idleProbeInterval), maxProbeInterval)
	case time.Since(m.needed) < idleProbeInterval && m.probes == 0:
		return 0
	}
	return idleProbeInterval
}

func (m *monitor) runProbe(probe operation) {
	m.mu.Lock()
	m.probes++
	m.mu.Unlock()
	start := time.Now()
	_, err := probe.run(m.ctx, m.progress)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.probes--
	if !IsFault(err) {
		m.progressLocked()
	} else if m.failure != nil && !m.silentSince.After(start) {
		m.failure = err
	}
}
