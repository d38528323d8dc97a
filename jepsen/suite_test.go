package main

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/history"
)

func TestSuiteRepeatsOnlyRunsThatLackCoverage(t *testing.T) {
	analyze := func(end history.End) *outcome {
		h := &history.History{Header: history.Header{Workload: "register", Nemesis: "none"}, End: &end}
		return &outcome{h, check.Analyze(h, check.Options{Coverage: coverage(h)})}
	}
	passed := &outcome{&history.History{}, &check.Report{Verdict: check.Pass}}
	idle := analyze(history.End{})
	for name, c := range map[string]struct {
		runs    []*outcome
		verdict check.Verdict
		printed string
	}{
		"covered later": {
			runs:    []*outcome{idle, passed},
			verdict: check.Pass,
			printed: "exercised too little",
		},
		"never covered": {
			runs:    []*outcome{idle, idle, idle},
			verdict: check.Broken,
			printed: "nothing was tested",
		},
		"crash": {
			runs:    []*outcome{analyze(history.End{Crashes: []string{"node 2 exited"}})},
			verdict: check.Broken,
			printed: "node 2 exited",
		},
		"no progress": {
			runs:    []*outcome{analyze(history.End{Progress: "no leader"})},
			verdict: check.Broken,
			printed: "no leader",
		},
		"violation": {
			runs:    []*outcome{idle, analyze(history.End{Leaked: 1})},
			verdict: check.Violation,
			printed: "VIOLATION",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := &flags{workload: "register,once", nemesis: "none", transport: "shm", length: time.Second}
			var out bytes.Buffer
			runs := 0
			err := f.runAll(t.Context(), &out, func(one *flags) (*outcome, error) {
				if one.workload == "once" {
					require.Equal(t, time.Second, one.length)
					return passed, nil
				}
				require.Equal(t, time.Second<<runs, one.length)
				runs++
				return c.runs[runs-1], nil
			})
			require.Len(t, c.runs, runs)
			require.Contains(t, out.String(), c.printed)
			_, afterTable, _ := strings.Cut(out.String(), "VERDICT")
			require.Equal(t, runs > 1, strings.Contains(afterTable, "repeated for lack of coverage: register over shm"))
			if c.verdict == check.Pass {
				require.NoError(t, err)
			} else {
				require.ErrorIs(t, err, verdictError{c.verdict})
			}
		})
	}
}
