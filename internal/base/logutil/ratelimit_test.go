package logutil

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRateLimited(t *testing.T) {
	var out bytes.Buffer
	h := RateLimited(slog.New(slog.NewTextHandler(&out, nil))).Handler()
	now := time.Unix(1000, 0)
	emit := func(h slog.Handler, level slog.Level, text string) (lines int) {
		before := strings.Count(out.String(), "\n")
		require.NoError(t, h.Handle(context.Background(), slog.NewRecord(now, level, text, 0)))
		return strings.Count(out.String(), "\n") - before
	}
	with := h.WithAttrs([]slog.Attr{slog.Int("a", 1)}).WithGroup("g")
	for i := range Burst {
		require.Equal(t, 1, emit([]slog.Handler{h, with}[i%2], slog.LevelWarn, "x"))
	}
	for range 30 {
		require.Zero(t, emit(with, slog.LevelWarn, "x"))
		require.Equal(t, 1, emit(h, slog.LevelInfo, "x"))
		require.Equal(t, 1, emit(h, slog.LevelError, "x"))
	}
	require.Equal(t, 1, emit(h, slog.LevelWarn, "another"))
	now = now.Add(window)
	require.NotContains(t, out.String(), "suppressed")
	require.Equal(t, 1, emit(h, slog.LevelWarn, "x"))
	require.Contains(t, out.String(), "suppressed=30")
	require.Equal(t, 1, emit(h, slog.LevelWarn, "x"))
	require.Equal(t, 1, strings.Count(out.String(), "suppressed"), "the count is reported only once")
	for i := range 2 * maxMessages {
		emit(h, slog.LevelWarn, fmt.Sprint("text ", i))
	}
	require.LessOrEqual(t, len(h.(rateLimitedHandler).limiter.counts), maxMessages)
}
