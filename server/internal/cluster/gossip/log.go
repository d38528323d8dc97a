package gossip

import (
	"context"
	"log/slog"
	"regexp"
	"strings"
)

// logHandler forwards memberlist's log at debug level and extracts the events that memberlist
// reports nowhere else. The tests fail if memberlist changes the wording of the lines that it
// parses.
type logHandler struct {
	slog.Handler
	onEvent func(logEvent, string)
}

// logEvent is an event that memberlist reports only in its log.
type logEvent uint8

const (
	logSuspect    logEvent = iota + 1 // probes of a peer failed
	logTCPAck                         // a peer responded over TCP but not UDP
	logWrongLabel                     // traffic arrived with the wrong cluster ID
	logWrongKey
)

var logPatterns = []struct {
	what logEvent
	line *regexp.Regexp // captures the peer's name or address
}{
	{logSuspect, regexp.MustCompile(`memberlist: Suspect (\S+) has failed, no acks received`)},
	{logTCPAck, regexp.MustCompile(`memberlist: Was able to connect to (\S+) over TCP`)},
	{logWrongLabel, regexp.MustCompile(`memberlist: discarding (?:stream|packet) with unacceptable label .*from=(\S+)`)},
	{logWrongKey, regexp.MustCompile(
		`memberlist: (?:Decrypt packet failed|failed to receive): .*(?:no installed keys|not encrypted).* from=(\S+)`)},
}

// Enabled always returns true because Handle must scan memberlist's log lines of every level for a
// logEvent.
func (h *logHandler) Enabled(context.Context, slog.Level) bool { return true }

// Handle implements slog.Handler.
func (h *logHandler) Handle(ctx context.Context, r slog.Record) error {
	for _, l := range logPatterns {
		if m := l.line.FindStringSubmatch(r.Message); m != nil {
			h.onEvent(l.what, m[1])
		}
	}
	if !h.Handler.Enabled(ctx, slog.LevelDebug) {
		return nil
	}
	r.Level = slog.LevelDebug
	// Lines look like "[WARN] memberlist: Refuting ...".
	if level, rest, ok := strings.Cut(r.Message, "] memberlist: "); ok && strings.HasPrefix(level, "[") {
		r.Message = "memberlist: " + rest
		r.AddAttrs(slog.String("memberlist_level", strings.ToLower(level[1:])))
	}
	return h.Handler.Handle(ctx, r)
}
