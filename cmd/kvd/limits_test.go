package main

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// Out-of-range durations are rejected, whether set by flag or environment variable.
func TestDurationLimits(t *testing.T) {
	// With a valid duration, the command fails later because --data-dir is missing.
	const accepted = "--data-dir"
	for arg, want := range map[string]string{
		"--replace-after=-1s":      "replace-after is -1s",
		"--replace-after=1ns":      "replace-after is 1ns",
		"--bootstrap-timeout=-1s":  "bootstrap-timeout is -1s",
		"--memory-reuse-delay=1ns": "memory-reuse-delay is 1ns",
		"--memory-reuse-delay=-1s": "memory-reuse-delay is -1s",
		"--tick=1h":                "tick is 1h0m0s",
		"--tick=-1s":               "tick is -1s",
		"--tick=1us":               "tick is 1µs",
		"--stop-timeout=-1s":       "stop-timeout is -1s",
		"--stop-timeout=2000000h":  "stop-timeout is 2000000h0m0s",
		"--lock-ttl=0s":            "lock-ttl is 0s",
		"--memory-reuse-delay=13s": accepted,
		"--replace-after=20s":      accepted,
		"--bootstrap-timeout=24h":  accepted,
		"--stop-timeout=1h":        accepted,
		"--tick=400ms":             accepted,
		"--snapshot-rate=0":        accepted,
	} {
		t.Run(arg, func(t *testing.T) {
			name, value, _ := strings.Cut(strings.TrimPrefix(arg, "--"), "=")
			root := newRoot()
			root.SetOut(io.Discard)
			root.SetErr(io.Discard)
			root.SetArgs([]string{"start", "--log-level", "error", arg})
			err := root.ExecuteContext(t.Context())
			require.ErrorContains(t, err, want)
			require.Equal(t, exitUsage, exitCode(err))

			t.Setenv(cliflags.EnvName(name), value)
			root = newRoot()
			root.SetArgs([]string{"start", "--log-level", "error"})
			require.EqualError(t, root.ExecuteContext(t.Context()), err.Error())
		})
	}
}

// Every duration flag has a valid range that includes its default.
func TestEveryDurationHasLimits(t *testing.T) {
	fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
	(&startSettings{}).define(fs)
	seen := 0
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Value.Type() != "duration" {
			return
		}
		limits, ok := durationLimits[f.Name]
		require.True(t, ok, f.Name)
		seen++
		d, err := time.ParseDuration(f.DefValue)
		require.NoError(t, err)
		optional := f.Name == "bootstrap-timeout"
		require.True(t, (d >= limits.min && d <= limits.max) || (optional && d == 0), f.Name)
	})
	require.Len(t, durationLimits, seen)
}

// A parse error names the flag or variable and the invalid value.
func TestInvalidFlagValues(t *testing.T) {
	for want, args := range map[string][]string{
		"--shards -1":          {"start", "--shards", "-1"},
		"--shards 4294967296":  {"start", "--shards", "4294967296"},
		"--replication x":      {"start", "--replication", "x"},
		"--tick 5":             {"start", "--tick", "5"},
		"--election-ticks 1.5": {"start", "--election-ticks", "1.5"},
		"--huge-pages maybe":   {"start", "--huge-pages=maybe"},
		"--arena-size -1":      {"start", "--arena-size", "-1"},
		"--nodes x":            {"dev", "--nodes", "x"},
		`KVD_SHARDS="-1"`:      {"env", "KVD_SHARDS", "-1"},
		`KVD_LOCK_TTL="soon"`:  {"env", "KVD_LOCK_TTL", "soon"},
	} {
		t.Run(want, func(t *testing.T) {
			if args[0] == "env" {
				t.Setenv(args[1], args[2])
				args = []string{"start"}
			}
			root := newRoot()
			root.SetArgs(args)
			err := root.ExecuteContext(t.Context())
			require.ErrorContains(t, err, want)
			require.Equal(t, exitUsage, exitCode(err))
		})
	}
}
