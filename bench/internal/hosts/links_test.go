package hosts

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFloors(t *testing.T) {
	const size = 1 << 30
	cfg := config{hosts: 4, rate: 64}
	speedup := func(topology string, transfers func(hosts, size float64) []transfer) float64 {
		r := topologyNamed(topology).rates(cfg, scenario{})
		direct := transferTime(size, r.bucket)
		return direct.Seconds() / r.floor(transfers(4, size)).Seconds()
	}
	require.InDelta(t, 4.0/7, speedup("fast", firstEpochTransfers), 1e-6)
	require.InDelta(t, 0.5, speedup("fast", flushTransfers), 1e-6)
	require.InDelta(t, 1, speedup("slow", firstEpochTransfers), 1e-6)
	require.InDelta(t, 16.0/3, speedup("two", laterEpochTransfers), 1e-6)
	require.InDelta(t, 0.8, speedup("two", flushTransfers), 1e-6)
}
