package main

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/server"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestPrefaultsOnlyMemoryThatWasGiven(t *testing.T) {
	const limit = 2 << 30
	for args, want := range map[string]bool{
		"":                               false,
		"--arena-size=1GiB":              false,
		"--memory=2GiB":                  true,
		"--memory=3GiB":                  false,
		"--memory=2GiB --prefault=false": false,
		"--prefault":                     true,
	} {
		var s startSettings
		fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
		s.define(fs)
		require.NoError(t, fs.Parse(strings.Fields(args)))
		require.Equal(t, want, s.prefaults(fs, s.sizes.Total, limit, slog.New(slog.DiscardHandler)), args)
	}
}

func TestMemoryMustFitTheMachine(t *testing.T) {
	for args, want := range map[string]error{
		"--memory=2GiB":                  nil,
		"--memory=3GiB":                  server.ErrConfig,
		"--arena-size=2GiB":              server.ErrConfig,
		"--memory=3GiB --prefault=false": nil,
	} {
		var s startSettings
		fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
		s.define(fs)
		require.NoError(t, fs.Parse(strings.Fields(args)))
		budget, err := memory.Plan(s.sizes, memory.Min)
		require.NoError(t, err)
		err = s.checkMemory(fs, budget, machine.Size{Memory: 2<<30 - 4096}, slog.New(slog.DiscardHandler))
		require.ErrorIs(t, err, want, args)
	}
}
