package main

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestControlRequiresViolation(t *testing.T) {
	c := control{variant: "no-confirmation", workload: "register", nemesis: "stop", transport: "shm"}
	for _, x := range []struct {
		name     string
		verdicts []check.Verdict // one per run; the last one repeats
		by       string
		err      string
		runs     int // 0 means until the time limit
	}{
		{name: "violation", verdicts: []check.Verdict{check.Violation}, by: "register, stop over shm: lost", runs: 1},
		{
			name:     "later",
			verdicts: []check.Verdict{check.Broken, check.Undecided, check.Pass, check.Violation},
			by:       "register, stop over shm: lost",
			runs:     4,
		},
		{name: "pass", verdicts: []check.Verdict{check.Pass}, err: "the last verdict was PASS", runs: 0},
		{name: "broken", verdicts: []check.Verdict{check.Broken}, err: "the last verdict was BROKEN", runs: 0},
		{name: "unknown", verdicts: []check.Verdict{check.Undecided}, err: "the last verdict was UNKNOWN", runs: 0},
	} {
		t.Run(x.name, func(t *testing.T) {
			testutil.Bubble(t, func(t *testing.T) {
				f, runs, began := &flags{seed: 5}, 0, time.Now()
				got := c.byRun(f, func() (*outcome, error) {
					require.Equal(t, uint64(5+runs), f.seed, "each run must use a new seed")
					<-time.After(f.length)
					v := x.verdicts[min(runs, len(x.verdicts)-1)]
					runs++
					r := &check.Report{Verdict: v}
					if v == check.Violation {
						r.Findings = []check.Finding{{Kind: "lost"}}
					}
					return &outcome{r: r}, nil
				})
				require.Equal(t, x.by, got.by)
				if x.err != "" {
					require.ErrorContains(t, got.err, x.err)
					require.Greater(t, runs, 1)
					require.LessOrEqual(t, time.Since(began), controlLimit+controlTime)
					return
				}
				require.NoError(t, got.err)
				require.Equal(t, x.runs, runs)
				require.Contains(t, got.repeat, "--control no-confirmation")
			})
		})
	}
	got := c.byRun(&flags{}, func() (*outcome, error) { return nil, errors.New("no port") })
	require.ErrorContains(t, got.err, "no port")
	require.Empty(t, got.by)
}

func TestControlIgnoresArtifactErrors(t *testing.T) {
	r := &check.Report{Verdict: check.Violation, Findings: []check.Finding{{Kind: "lost"}}}
	got := (control{workload: "once"}).byRun(&flags{}, func() (*outcome, error) {
		return &outcome{r: r}, errors.New("disk full")
	})
	require.NoError(t, got.err)
	require.Contains(t, got.by, "lost")
}

func TestParseSimOutput(t *testing.T) {
	c := control{variant: "config-ignored"}
	got := c.parseSimOutput(controlResult{}, "=== RUN\nconfig-ignored: caught by seed 36, the 36. "+
		"seed, after 5.9s: VIOLATION [linearizability: key-17: no order] []\nPASS\n", nil)
	require.NoError(t, got.err)
	require.Equal(t, "jepsen/sim seed 36: linearizability", got.by)
	for out, err := range map[string]error{
		"PASS\n": nil,
		"retry-twice: caught by seed 1, the 1. seed, after 1s: VIOLATION [once: k] []\n": nil,
		"config-ignored: caught by seed 36, the 36. seed, after 5.9s: VIOLATION [linearizability: k] []\nFAIL": errors.New(
			"exit 1",
		),
	} {
		got := c.parseSimOutput(controlResult{}, out, err)
		require.Error(t, got.err, out)
		require.Empty(t, got.by)
	}
}
