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
		{name: "starting", do: func() {}, healthy: false},
		{name: "ready", do: func() { s.Set(Ready) }, healthy: false},
		{
			name:    "conflict resolved during startup",
			do:      func() { s.SetConflicted(true); s.SetConflicted(false) },
			healthy: false,
		},
		{name: "startup completes during a conflict", do: func() { s.SetConflicted(true); s.Set(Serving) }, healthy: false},
		{name: "conflict resolved", do: func() { s.SetConflicted(false) }, healthy: true},
		{name: "draining", do: s.Drain, healthy: false},
		{
			name:    "conflict resolved while draining",
			do:      func() { s.SetConflicted(true); s.SetConflicted(false) },
			healthy: false,
		},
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
