//go:build rdmaguest

package verbs

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// rxe returns a provider for the test VM's Soft-RoCE device.
func rxe() Provider {
	return Provider{Devices: []string{"rxe*"}, AcceptTimeout: 2 * time.Second, RescanInterval: 200 * time.Millisecond}
}

func TestConformanceRoCE(t *testing.T) {
	before := ibv.Live()
	p := rxe()
	p.RescanInterval = time.Minute // device rescans allocate, which would skew allocation counts
	rdmatest.Run(t, factory(p, p))
	require.Equal(t, before, ibv.Live(), "leaked verbs objects")
}

func BenchmarkReadRoCE(b *testing.B) { rdmatest.Benchmark(b, factory(rxe(), rxe())) }

func TestDiscoverRoCE(t *testing.T) {
	r := rxe().Discover()
	t.Logf("%+v", r)
	require.True(t, r.Usable, r.Verdict)
}
