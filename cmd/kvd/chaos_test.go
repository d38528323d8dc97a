//go:build chaos

package main

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/server"
)

func TestChaosBreakRequiresEnv(t *testing.T) {
	begin := func(broken string) error {
		s := chaosSettings{broken: broken}
		stop, err := s.setup(&server.Config{Logger: slog.New(slog.DiscardHandler)})
		if err == nil {
			stop()
		}
		return err
	}
	t.Setenv(chaos.EnvBreak, "")
	require.NoError(t, begin(""))
	require.ErrorContains(t, begin("engine-ahead"), chaos.EnvBreak)
	t.Setenv(chaos.EnvBreak, "engine-ahead") // loadSettings copies this to the flag
	require.NoError(t, begin("engine-ahead"))
	require.Error(t, begin(""))
}
