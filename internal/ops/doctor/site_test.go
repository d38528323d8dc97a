package doctor

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// scriptedSite returns a site whose programs are shell scripts in BinDir. The launcher appends its first
// argument to launcher.log, and kvd appends its arguments to kvd.log.
func scriptedSite(t *testing.T, kvctl string, hosts ...string) Site {
	dir := t.TempDir()
	for name, script := range map[string]string{
		"launcher": `echo "$1" >>"$0.log"; shift; exec "$@"`,
		"kvd":      `echo "$@" >>"$0.log"`,
		"kvctl":    kvctl,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script+"\n"), 0o755))
	}
	site := Site{Launcher: []string{filepath.Join(dir, "launcher")}, BinDir: dir, Progress: func(string) {}}
	for _, text := range hosts {
		host, err := ParseSiteHost(text)
		require.NoError(t, err)
		site.Hosts = append(site.Hosts, host)
	}
	return site
}

// summaryOf returns the printed summary without line breaks.
func summaryOf(r *SiteReport) string {
	var out strings.Builder
	r.Print(&out)
	_, summary, _ := strings.Cut(out.String(), "== Summary")
	return strings.Join(strings.Fields(summary), " ")
}

// Both hosts can listen, but the second one's address leads to some other program.
func TestExamineStartsNoNodeUnlessAllAreReached(t *testing.T) {
	site := scriptedSite(t, `case "$2 $3" in
		serve*) echo '{"listening": true}'; cat;;
		"read a:7450") echo '{"check": {"reached": true}}';;
		"read b:7450") echo '{"check": {}}'; exit 1;;
		*) exit 1;;
		esac`, "b", "a")
	r := site.Examine(t.Context())
	require.NoFileExists(t, filepath.Join(site.BinDir, "kvd.log"))
	require.False(t, r.Healthy())
	require.Len(t, r.Errors, 1)
	require.Contains(t, r.Errors[0], "at b:7450 from a")
}

func TestExamineGivesUserOnlyToLauncher(t *testing.T) {
	site := scriptedSite(t, `case "$2 $3" in
		serve*) echo '{"listening": true}'; cat;;
		"read a:7450") echo '{"check": {"reached": true}}';;
		*) exit 1;;
		esac`, "ubuntu@a")
	site.Examine(t.Context())
	launched, err := os.ReadFile(filepath.Join(site.BinDir, "launcher.log"))
	require.NoError(t, err)
	require.Equal(t, []string{"ubuntu@a"}, slices.Compact(strings.Fields(string(launched))))
	flags, err := os.ReadFile(filepath.Join(site.BinDir, "kvd.log"))
	require.NoError(t, err)
	require.Contains(t, string(flags), "--advertise a:7450")
	require.NotContains(t, string(flags), "ubuntu@")
}

func TestExamineNamesEveryFailedHost(t *testing.T) {
	r := scriptedSite(t, "exit 255", "a", "b").Examine(t.Context())
	require.Regexp(t, `^problem: listen at a:7450: .* problem: listen at b:7450: .* No card was tested\.$`, summaryOf(r))
	require.NotContains(t, summaryOf(r), string(NotExercised))
}

// The first check passes. The second has sent a violation, and is still running when the run is interrupted.
func TestExamineKeepsResultsWhenInterrupted(t *testing.T) {
	site := scriptedSite(t, `case "$2 $3" in
		serve*) echo '{"listening": true}'; cat;;
		"read b:7450") echo '{"check": {"reached": true, "crashes": {"trials": 3}}}';;
		"read c:7450")
			echo '{"check": {"reached": true, "crashes": {"trials": 1}, "words": {"trials": 9, "violations": 1}}}'
			touch "$0.sent"; cat; exit 1;;
		esac`, "a", "b", "c")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	kvctl := filepath.Join(site.BinDir, "kvctl")
	done := make(chan *SiteReport)
	go func() { done <- site.Examine(ctx) }()
	testutil.Eventually(t, "the second check to send its violation", func() bool {
		_, err := os.Stat(kvctl + ".sent")
		return err == nil
	})
	cancel()
	r := <-done
	require.Equal(t, []string{errIncomplete.Error()}, r.Errors)
	require.Contains(t, summaryOf(r), WordsAreWhole+" 9 1 failed")
	require.Contains(t, summaryOf(r), "There were no trials from c to a.")
	require.NoFileExists(t, filepath.Join(site.BinDir, "kvd.log"))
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
