package logutil

import (
	"log/slog"
	"time"
)

// The durations from which a node logs an operation as slow. A fetch may have to transfer megabytes
// from a distant origin.
const (
	SlowWrite = time.Second
	SlowFetch = 3 * time.Second
)

const maxPhases = 4

// A Trace times the consecutive phases of one operation, so that a slow one can be logged with them:
//
//	trace := logutil.StartTrace("queue")
//	...
//	trace.Enter("commit")
//	...
//	if trace.Elapsed() >= logutil.SlowWrite {
//		log.Warn("slow write", trace.Attr())
//	}
//
// Only Attr allocates. A Trace is not safe for concurrent use.
type Trace struct {
	start  time.Time
	count  int
	phases [maxPhases]phase
}

type phase struct {
	name  string
	start time.Duration // since the start of the trace
}

// StartTrace returns the trace of an operation whose first phase begins now.
func StartTrace(name string) Trace {
	return Trace{start: time.Now(), count: 1, phases: [maxPhases]phase{{name: name}}}
}

// Enter ends the current phase and begins the named one, unless that is the current phase. A trace has
// room for four phases, and counts any further ones as part of the fourth.
func (t *Trace) Enter(name string) {
	if t.count < maxPhases && t.phases[t.count-1].name != name {
		t.phases[t.count] = phase{name, t.Elapsed()}
		t.count++
	}
}

// Elapsed returns the time since the operation began.
func (t *Trace) Elapsed() time.Duration { return time.Since(t.start) }

// Attr returns the durations of the operation and of its phases so far, which a text log shows as
// "duration=3s phases.queue=1s phases.commit=2s".
func (t *Trace) Attr() slog.Attr {
	total := t.Elapsed()
	phases := make([]slog.Attr, t.count)
	end := total
	for i := t.count - 1; i >= 0; i-- {
		p := t.phases[i]
		phases[i] = slog.Duration(p.name, (end - p.start).Round(time.Millisecond))
		end = p.start
	}
	duration := slog.Duration("duration", total.Round(time.Millisecond))
	return slog.GroupAttrs("", duration, slog.GroupAttrs("phases", phases...))
}
