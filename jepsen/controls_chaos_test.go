//go:build chaos

package main

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/chaos"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/workload"
)

func TestEveryVariantHasAControl(t *testing.T) {
	var variants []string
	for _, v := range chaos.All() {
		variants = append(variants, v.String())
	}
	names := controlNames()
	slices.Sort(variants)
	slices.Sort(names)
	require.Equal(t, variants, names)
	for _, c := range controls {
		require.NotEqual(t, c.workload != "", c.sim || c.test != "", "%s must use a workload, the simulator or a unit test",
			c.variant)
		if c.workload == "" {
			continue
		}
		require.Contains(t, workload.Names(), c.workload, c.variant)
		require.Contains(t, allTransports, c.transport, c.variant)
		_, err := nemesis.ParseKinds(c.nemesis)
		require.NoError(t, err, c.variant)
	}
	_, err := chosenControls("no-confirmation,nonsense")
	require.ErrorContains(t, err, `"nonsense"`)
}
