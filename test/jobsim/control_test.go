//go:build chaos

package jobsim

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/chaos"
)

// TestControl checks that the simulation notices if all files of a checkpoint are deleted at once.
func TestControl(t *testing.T) {
	defer chaos.Break(chaos.DeleteAllAtOnce)()
	const maxSeeds = 30
	var violation string
	for seed := uint64(1); seed <= maxSeeds && violation == ""; seed++ {
		sc := newScenario(seed).withBulkCalls()
		sc.onViolation = func(broken map[promise]string) { violation = broken[markersHaveData] }
		simulateRounds(t, sc, 1, "go test -tags chaos ./test/jobsim -run TestControl")
		t.Logf("seed %d: %q", seed, violation)
	}
	require.NotEmpty(t, violation, "no marker has lacked its data")
}
