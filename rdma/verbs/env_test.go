package verbs

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFromEnv(t *testing.T) {
	t.Setenv("KVD_RDMA_DEVICES", "mlx5_*, rxe0")
	t.Setenv("KVD_RDMA_DENY_DEVICES", "mlx5_3")
	t.Setenv("KVD_RDMA_GID_INDEX", "3,1")
	t.Setenv("KVD_RDMA_GID_ADDRESS", "::ffff:10.0.0.1")
	p, err := FromEnv()
	require.NoError(t, err)
	require.Equal(t, Provider{
		Devices: []string{"mlx5_*", "rxe0"}, DenyDevices: []string{"mlx5_3"},
		GIDIndexes: []int{3, 1}, GIDAddresses: []netip.Addr{netip.MustParseAddr("10.0.0.1")},
	}, p)

	for name, value := range map[string]string{
		"KVD_RDMA_DEVICES": "mlx5_[", "KVD_RDMA_GID_INDEX": "-1", "KVD_RDMA_GID_ADDRESS": "host",
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(name, value)
			_, err := FromEnv()
			require.ErrorContains(t, err, name)
		})
	}
}
