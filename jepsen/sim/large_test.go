package sim

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestLargeValues runs the simulation with values large enough to be split into chunks. It uses one
// eighth of the configured number of seeds.
func TestLargeValues(t *testing.T) {
	reads := 0
	for i := range uint64(max(1, *seedsFlag/8)) {
		t.Run(fmt.Sprint("seed=", *fromFlag+i), func(t *testing.T) {
			r := Run(t, *fromFlag+i, Options{Steps: *stepsFlag, Large: true, ValueLog: true})
			t.Logf("hash %016x: %v", r.Hash, r.Counts)
			require.Empty(t, r.Violations)
			report := check.Analyze(r.History, check.Options{})
			require.Equal(t, check.Pass, report.Verdict, "%v %v", report.Findings, report.Problems)
			large := map[uint64]bool{}
			for _, op := range r.History.Ops {
				large[op.Value] = op.Size > largeChunkSize
				if op.Kind == history.Get && large[op.Got] {
					reads++
				}
			}
		})
	}
	require.NotZero(t, reads, "no large value was read")
}

// TestComposedValues races copies, renames, appends and deletes with faults and garbage collection.
// It uses a quarter of the configured number of seeds.
func TestComposedValues(t *testing.T) {
	testutil.Slow(t)
	succeeded := map[history.Kind]int{}
	for i := range uint64(max(2, *seedsFlag/4)) {
		t.Run(fmt.Sprint("seed=", *fromFlag+i), func(t *testing.T) {
			r := Run(t, *fromFlag+i, Options{Steps: *stepsFlag, Large: true, Compose: true})
			t.Logf("hash %016x: %v", r.Hash, r.Counts)
			require.Empty(t, r.Violations)
			report := check.Analyze(r.History, check.Options{})
			require.Equal(t, check.Pass, report.Verdict, "%v %v", report.Findings, report.Problems)
			for _, op := range r.History.Ops {
				if op.Outcome == history.OK {
					succeeded[op.Kind]++
				}
			}
		})
	}
	for _, kind := range composedKinds {
		require.NotZero(t, succeeded[kind], "no %s succeeded", kind)
	}
}
