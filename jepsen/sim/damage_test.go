package sim

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/check"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestDamage damages one node per seed. With -v, it prints the outcomes by kind of damage and file.
func TestDamage(t *testing.T) {
	testutil.Slow(t)
	from, seeds := *fromFlag, max(*seedsFlag, len(damageKinds))
	if *seedFlag != 0 {
		from, seeds = *seedFlag, 1
	}
	outcomes := map[string]map[string]int{}
	for seed := from; seed < from+uint64(seeds); seed++ {
		if testing.Short() && outcomes["kind "+damageKindOf(seed)] != nil {
			continue // one seed of each kind suffices
		}
		r := Run(t, seed, withTrace(t, Options{Damage: true, ValueLog: true}))
		outcome := damageOutcome(t, seed, r)
		for _, row := range []string{"total", "kind " + r.Damage.Kind, "file data/" + r.Damage.File} {
			if outcomes[row] == nil {
				outcomes[row] = map[string]int{}
			}
			outcomes[row][outcome]++
		}
	}
	for _, row := range slices.Sorted(maps.Keys(outcomes)) {
		t.Logf("%-32s %v", row, outcomes[row])
	}
}

func damageOutcome(t *testing.T, seed uint64, r *Result) string {
	for _, op := range r.History.Ops {
		require.Empty(t, op.Corruption, "seed %d returned a wrong value", seed)
	}
	d, report := r.Damage, check.Analyze(r.History, check.Options{})
	switch intact := len(r.Violations) == 0 && report.Verdict == check.Pass; {
	case d.Undetectable && !intact && d.Halted:
		return "undetectable, shard halted later"
	case d.Undetectable && !intact && d.Detected != nil:
		return "undetectable, writes lost, rollback found later"
	case d.Undetectable && !intact:
		return "undetectable, writes lost silently"
	case !intact:
		t.Errorf("%s\nseed %d: %+v: %v %v %v\nreplay: go test ./jepsen/sim -run TestDamage -seed %[2]d",
			strings.Join(r.Tail, "\n"), seed, *d, report.Findings, report.Problems, r.Violations)
		return "failed"
	case d.Detected != nil:
		return "detected"
	case d.Undetectable:
		return "undetectable, nothing lost"
	}
	return "harmless"
}
