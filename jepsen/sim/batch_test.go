package sim

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestBatches runs batches and prefix deletes under random faults. It uses half of the configured number
// of seeds.
func TestBatches(t *testing.T) {
	seeds := max(2, *seedsFlag/2)
	total := batchSuite.run(t, seeds)
	if total == nil {
		return
	}
	events := []string{"batch ok", "prefix ok"}
	if seeds >= 25 { // fewer may miss a kind of fault
		events = append(events, "batch unknown", "write retried", "transfer", "snapshot installed", "restart")
	}
	for _, event := range events {
		require.NotZero(t, total[event], event)
	}
}
