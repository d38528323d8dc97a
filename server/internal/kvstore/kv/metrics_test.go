package kv

import (
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
)

func TestFallbackReasons(t *testing.T) {
	registry := prometheus.NewPedanticRegistry()
	f := newFallbackCounts(registry)
	series := func() map[string]float64 {
		families, err := registry.Gather()
		require.NoError(t, err)
		got := map[string]float64{}
		for _, m := range families[0].GetMetric() {
			got[m.GetLabel()[0].GetValue()] = m.GetCounter().GetValue()
		}
		return got
	}
	long := strings.Repeat("a", maxFallbackLength)
	for _, reason := range []string{
		"torn", "", "no_transport", "torn", long, long + "a", "Torn", "to rn", "torn1", "\xff", "other",
	} {
		f.add(reason)
	}
	require.Equal(t, map[string]float64{"torn": 2, "no_transport": 1, long: 1, "other": 6}, series())
	for i := range 1000 {
		f.add("x_" + string([]byte{'a' + byte(i%26), 'a' + byte(i/26%26), 'a' + byte(i/676)}))
	}
	f.add("torn")
	got := series()
	require.Len(t, got, maxFallbackReasons)
	require.EqualValues(t, 3, got["torn"])
	require.EqualValues(t, 6+1000-(maxFallbackReasons-4), got["other"])
}
