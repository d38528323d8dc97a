package harness

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRank(t *testing.T) {
	ranked := rank([]*Result{
		{Task: "rate", System: KVD, Unit: "keys/s", Rounds: []float64{40}},
		{Task: "rate", System: "other", Unit: "keys/s", Rounds: []float64{10}},
		{Task: "alone", System: KVD, Unit: "s", Rounds: []float64{1}},
		{Task: "time", System: "other", Unit: "ms", Rounds: []float64{10, 30, 90}},
		{Task: "time", System: KVD, Unit: "ms", Rounds: []float64{40, 120, 10}},
	})
	require.Len(t, ranked, 2)
	require.Equal(t, "time", ranked[0].kvd.Task)
	require.Equal(t, 0.25, ranked[0].speed, "ratios are computed within a round")
	require.Equal(t, 4.0, ranked[1].speed)
}
