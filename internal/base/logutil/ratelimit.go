// Package logutil provides helpers for log/slog.
package logutil

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// Burst is the number of warnings with the same message that RateLimited logs per minute.
	Burst  = 10
	window = time.Minute
	// maxMessages bounds the number of distinct messages tracked. Further ones are not limited.
	maxMessages = 256
)

// RateLimited returns a logger that drops repeated warnings, so that remote callers cannot flood
// the log. The first warning of the next minute reports the number dropped as "suppressed". Other
// levels are not limited.
func RateLimited(log *slog.Logger) *slog.Logger {
	return slog.New(rateLimitedHandler{log.Handler(), &limiter{counts: map[string]*count{}}})
}

type rateLimitedHandler struct {
	slog.Handler
	limiter *limiter // shared with derived handlers
}

func (h rateLimitedHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Level < slog.LevelWarn || r.Level >= slog.LevelError {
		return h.Handler.Handle(ctx, r)
	}
	ok, suppressed := h.limiter.allow(r.Message, r.Time)
	if !ok {
		return nil
	}
	if suppressed > 0 {
		r = r.Clone()
		r.AddAttrs(slog.Int("suppressed", suppressed))
	}
	return h.Handler.Handle(ctx, r)
}

func (h rateLimitedHandler) WithAttrs(a []slog.Attr) slog.Handler {
	return rateLimitedHandler{h.Handler.WithAttrs(a), h.limiter}
}

func (h rateLimitedHandler) WithGroup(name string) slog.Handler {
	return rateLimitedHandler{h.Handler.WithGroup(name), h.limiter}
}

type limiter struct {
	mu     sync.Mutex
	counts map[string]*count // by message
}

type count struct {
	windowStart        time.Time
	logged, suppressed int
}

func (l *limiter) allow(msg string, now time.Time) (ok bool, suppressed int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.counts[msg]
	if c == nil {
		if len(l.counts) >= maxMessages {
			return true, 0
		}
		c = &count{windowStart: now}
		l.counts[msg] = c
	}
	if now.Sub(c.windowStart) >= window {
		suppressed = c.suppressed
		*c = count{windowStart: now}
	}
	if c.logged == Burst {
		c.suppressed++
		return false, 0
	}
	c.logged++
	return true, suppressed
}

// PlainErrors is a slog.HandlerOptions.ReplaceAttr that keeps stack traces out of the log. By default, slog
// formats errors with %+v.
func PlainErrors(_ []string, a slog.Attr) slog.Attr {
	if err, ok := a.Value.Any().(error); ok {
		return slog.String(a.Key, err.Error())
	}
	return a
}
