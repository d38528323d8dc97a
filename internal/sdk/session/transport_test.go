package session

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
)

// A client refuses a choice of devices that can never work, unless it does not use them.
func TestImpossibleDevices(t *testing.T) {
	fakeverbs.Run(t, func(host *fakeverbs.Host) {
		host.Reset(fakeverbs.Port{Down: true})
		t.Setenv("KVD_RDMA_DEVICES", "fake0")
		_, err := defaultProviders(&Config{Transport: TransportAuto})
		require.NoError(t, err, "the link may come up")

		t.Setenv("KVD_RDMA_DEVICES", "mlx5_0")
		_, err = defaultProviders(&Config{Transport: TransportAuto})
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = defaultProviders(&Config{Transport: tcpName})
		require.NoError(t, err)
	})
}
