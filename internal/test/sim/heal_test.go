package sim

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The liveness check must fail if the nodes remain partitioned from each other.
func TestNoProgressWithoutRepair(t *testing.T) {
	const seed, steps = 3, 500
	healed := Run(t, seed, Options{Steps: steps})
	require.Empty(t, healed.Violations, "the seed must pass when the faults are removed")
	r := Run(t, seed, Options{Steps: steps, repair: func(s *sim) {
		s.repair()
		for _, n := range s.nodes {
			for _, o := range s.nodes {
				if o != n {
					s.cut(n.id, o.id)
				}
			}
		}
	}})
	require.NotEmpty(t, r.Violations)
	for _, b := range r.Violations {
		require.Contains(t, b, "no progress")
	}
}

// The liveness check must fail if the nodes remain paused.
func TestNoProgressWhilePaused(t *testing.T) {
	r := Run(t, 4, Options{Steps: 500, repair: func(s *sim) {
		s.repair()
		for _, n := range s.nodes {
			s.freeze(n, true)
		}
	}})
	require.Len(t, r.Violations, 3, "want one violation per client, got %v", r.Violations)
	require.Contains(t, r.Violations[0], "no progress")
	require.Zero(t, r.Healed)
}
