package lifecycle

import (
	"io"
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

func TestHealth(t *testing.T) {
	s := New(slog.New(slog.DiscardHandler))
	for _, step := range []struct {
		name    string
		do      func()
		healthy bool
	}{
		{"starting", func() {}, false},
		{"ready", func() { s.Set(Ready) }, false},
		{"conflict resolved during startup", func() { s.SetConflicted(true); s.SetConflicted(false) }, false},
		{"startup completes during a conflict", func() { s.SetConflicted(true); s.Set(Serving) }, false},
		{"conflict resolved", func() { s.SetConflicted(false) }, true},
		{"draining", s.Drain, false},
		{"conflict resolved while draining", func() { s.SetConflicted(true); s.SetConflicted(false) }, false},
	} {
		step.do()
		resp, err := s.Health().Check(t.Context(), &healthpb.HealthCheckRequest{})
		require.NoError(t, err)
		require.Equal(t, step.healthy, resp.GetStatus() == healthpb.HealthCheckResponse_SERVING, step.name)
	}
}

func TestFailKeepsFirstError(t *testing.T) {
	s := New(slog.New(slog.DiscardHandler))
	s.Fail(io.EOF)
	s.Fail(io.ErrClosedPipe)
	require.ErrorIs(t, <-s.Fatal(), io.EOF)
	require.Empty(t, s.Fatal())
}
