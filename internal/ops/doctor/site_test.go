package doctor

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/bench"
)

// Both hosts can listen, but the second one's address leads to some other program.
func TestExamineStartsNoNodeUnlessAllAreReached(t *testing.T) {
	dir := t.TempDir()
	for name, script := range map[string]string{
		"launcher": `shift; exec "$@"`,
		"kvd":      `touch "$0.started"`,
		"kvctl": `case "$2 $3" in
			serve*) echo '{"listening": true}'; cat;;
			"read a:7450") echo '{"check": {"reached": true}}';;
			"read b:7450") echo '{"check": {}}'; exit 1;;
			*) exit 1;;
			esac`,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script+"\n"), 0o755))
	}
	site := Site{
		Hosts:    []string{"b", "a"},
		Launcher: []string{filepath.Join(dir, "launcher")},
		BinDir:   dir,
		Progress: func(string) {},
	}
	r := site.Examine(t.Context())
	require.NoFileExists(t, filepath.Join(dir, "kvd.started"))
	require.False(t, r.Healthy())
	require.Len(t, r.Errors, 1)
	require.Contains(t, r.Errors[0], "at b:7450 from a")
}

func TestFailoverIsJudged(t *testing.T) {
	for _, test := range []struct {
		name      string
		requested string
		bytes     map[string]uint64
		moves     int
		healthy   bool
		says      string
	}{
		{
			name:      "mostly verbs",
			requested: "verbs",
			bytes:     map[string]uint64{"verbs": 99, "grpc": 1},
			moves:     6,
			healthy:   true,
			says:      "leaders moved 6 times",
		},
		{
			name:      "mostly grpc",
			requested: "verbs",
			bytes:     map[string]uint64{"verbs": 1, "grpc": 99},
			moves:     6,
			says:      "problem: get during a failover was served by 1% verbs, 99% grpc",
		},
		{
			name:      "no RDMA",
			requested: "auto",
			bytes:     map[string]uint64{"tcp": 99, "grpc": 1},
			moves:     6,
			healthy:   true,
			says:      "over grpc and tcp",
		},
		{
			name:      "no moves",
			requested: "verbs",
			bytes:     map[string]uint64{"verbs": 100},
			healthy:   true,
			says:      "Moving leaders was not exercised",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := SiteReport{Failover: &bench.Failover{LeaderMoves: test.moves}}
			r.Failover.Traffic = bench.Traffic{Requested: test.requested, Bytes: test.bytes}
			r.evaluate()
			require.Equal(t, test.healthy, r.Healthy())
			var out strings.Builder
			r.Print(&out)
			require.Contains(t, strings.Join(strings.Fields(out.String()), " "), test.says)
		})
	}
}
