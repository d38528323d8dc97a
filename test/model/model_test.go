//go:build spin

package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestModel runs all searches with small bounds.
func TestModel(t *testing.T) {
	require.NoError(t, checkTools())
	for _, c := range checks {
		if c.full {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			r, err := run(t.Context(), t.TempDir(), c)
			require.NoError(t, err)
			t.Log(r.line(c))
			require.NoError(t, r.verify(c))
			if c.broken {
				require.Regexp(t, "replica|leader", r.trace, "the counterexample must have a trace")
			}
		})
	}
}
