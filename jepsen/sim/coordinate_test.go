package sim

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestCoordination runs counters, waits and locks under random faults. It uses half of the configured
// number of seeds.
func TestCoordination(t *testing.T) {
	total := coordinationSuite.run(t, max(2, *seedsFlag/2))
	if total == nil {
		return
	}
	for _, kind := range coordinationKinds {
		require.NotZero(t, total[string(kind)+" ok"], "no %s succeeded", kind)
	}
}
