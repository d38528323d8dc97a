package main

import (
	"context"
	"io"
	"log/slog"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/internal/base/terminal"
)

// warningHandler is a slog.Handler that prints the SDK's warnings, such as a fallback to a slower
// transport, for a person to read. It prints each message once.
type warningHandler struct {
	mu      sync.Mutex
	w       io.Writer
	printed map[string]bool
}

func newWarningLogger(w io.Writer) *slog.Logger {
	return slog.New(&warningHandler{w: w, printed: map[string]bool{}})
}

func (h *warningHandler) Enabled(_ context.Context, l slog.Level) bool { return l >= slog.LevelWarn }
func (h *warningHandler) WithAttrs([]slog.Attr) slog.Handler           { return h }
func (h *warningHandler) WithGroup(string) slog.Handler                { return h }

func (h *warningHandler) Handle(_ context.Context, r slog.Record) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.printed[r.Message] {
		return nil
	}
	h.printed[r.Message] = true
	var details []string
	for a := range r.Attrs {
		details = append(details, a.String())
	}
	line := r.Message
	if len(details) > 0 {
		line += " (" + strings.Join(details, ", ") + ")"
	}
	_, err := terminal.Fprintln(h.w, "kvctl: warning:", line)
	return err
}
