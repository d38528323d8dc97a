package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestValuesMeanTheSameInEverySource(t *testing.T) {
	t.Setenv("HOME", "/home/me")
	values := map[string]string{
		"data-dir":      "~/n",
		"write-dir":     "~/a, /My Drive",
		"join":          "a, b:7410 c",
		"memory":        "1.5 GiB",
		"replace-after": "1d",
		"pprof":         "yes",
		"shards":        "010",
		"zone":          "east",
	}
	var args, env []string
	var yaml string
	for name, value := range values {
		args = append(args, "--"+name+"="+value)
		env = append(env, "KVD_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value+"\r")
		yaml += name + ": " + value + "\r\n"
	}
	for name, source := range map[string]struct {
		args, env []string
		yaml      string
	}{"flags": {args: args}, "variables": {env: env}, "file": {yaml: yaml}} {
		t.Run(name, func(t *testing.T) {
			s, _, err := load(t, source.args, source.env, source.yaml)
			require.NoError(t, err)
			require.Equal(t, "/home/me/n", s.DataDir)
			require.Equal(t, []string{"/home/me/a", "/My Drive"}, s.WriteDirs)
			require.Equal(t, []string{"a", "b:7410", "c"}, s.Join)
			require.Equal(t, uint64(1536<<20), s.sizes.Total)
			require.Equal(t, 24*time.Hour, s.ReplaceAfter)
			require.True(t, s.pprof)
			require.Equal(t, uint32(10), s.Shards)
			require.Equal(t, "east", s.Zone)
		})
	}
}

func TestNullLeavesASettingUnset(t *testing.T) {
	s, _, err := load(t, nil, nil, "zone: null\nrack: ~\nlisten:\ntls:\n")
	require.NoError(t, err)
	require.Empty(t, s.Zone)
	require.Empty(t, s.Rack)
	require.Equal(t, "127.0.0.1:7400", s.ListenAddr)
}

func TestItemsOfAListOfPathsAreNotSplit(t *testing.T) {
	s, _, err := load(t, nil, nil, `write-dir: ["/a,b", '/c"d']`)
	require.NoError(t, err)
	require.Equal(t, []string{"/a,b", `/c"d`}, s.WriteDirs)
}

func TestFileRefusesWhatItWouldMisread(t *testing.T) {
	for yaml, want := range map[string]string{
		"memory: 1,5G":             "without a comma",
		"memory: [1, 5G]":          "not a list",
		"zone: [a, b]":             "not a list",
		"join: [a, null]":          "an entry of join",
		"data-dir: /scratch/$USER": "variable",
		"tls: true":                "tls: expected a mapping",
	} {
		_, _, err := load(t, nil, nil, yaml)
		require.Equal(t, exitUsage, exitCode(err), yaml)
		require.ErrorContains(t, err, "kvd.yaml:1: ")
		require.ErrorContains(t, err, want)
	}
}
