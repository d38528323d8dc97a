package verbs

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

func TestNegotiateLesser(t *testing.T) {
	require.Equal(t, ibv.MTU1024, lesserMTU(ibv.MTU4096, ibv.MTU1024, 0))
	require.Equal(t, ibv.MTU512, lesserMTU(ibv.MTU4096, ibv.MTU1024, 512))
	require.Equal(t, ibv.MTU1024, lesserMTU(ibv.MTU4096, ibv.MTU1024, 4096))
	for _, c := range []struct {
		name                           string
		initiator, target, limit, want int
	}{
		{name: "initiator allows fewer", initiator: 16, target: 128, limit: 0, want: 16},
		{name: "target allows fewer", initiator: 128, target: 16, limit: 0, want: 16},
		{name: "limit is lowest", initiator: 128, target: 128, limit: 8, want: 8},
		{name: "at least one", initiator: 0, target: 16, limit: 0, want: 1},
		{name: "must fit in a byte", initiator: 1000, target: 1000, limit: 0, want: 255},
		{name: "limit raises nothing", initiator: 4, target: 4, limit: 16, want: 4},
	} {
		require.Equal(t, c.want, readDepth(c.initiator, c.target, c.limit), c.name)
	}
}

func TestNeedsGRH(t *testing.T) {
	near, far := gidOf("fe80::1"), gidOf("2001:db8::1")
	require.True(t, needsGRH(ibv.LinkEthernet, false, near, near), "RoCE always")
	require.False(t, needsGRH(ibv.LinkInfiniBand, false, near, gidOf("fe80::2")),
		"no global routing header is needed within a subnet")
	require.True(t, needsGRH(ibv.LinkInfiniBand, false, near, far), "another subnet")
	require.True(t, needsGRH(ibv.LinkInfiniBand, true, near, near), "the port requires a global routing header")
}

func TestCommonBits(t *testing.T) {
	require.Equal(t, 128, commonBits(gidOf("fe80::1"), gidOf("fe80::1")))
	require.Equal(t, 127, commonBits(gidOf("fe80::2"), gidOf("fe80::3")))
	require.Equal(t, 0, commonBits(gidOf("8000::"), gidOf("::")))
	require.Equal(t, 96+8+8, commonBits(gidOf("::ffff:10.1.0.1"), gidOf("::ffff:10.1.128.1")))
}
