package main

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs"
)

func TestNodeWithTLSWithholdsRDMA(t *testing.T) {
	for args, withheld := range map[string]bool{
		"":                                  false,
		"--tls-cert=c":                      true,
		"--tls-cert=c --require-rdma=false": true,
		"--tls-cert=c --rdma-deny-devices=mlx5_0": true,
		"--tls-cert=c --require-rdma":             false,
		"--tls-cert=c --rdma-devices=mlx5_0":      false,
		"--tls-cert=c --transports=shm,verbs,tcp": false,
		"--tls-cert=c --rdma-traffic-class=104":   false,
	} {
		s := &startSettings{}
		fs := pflag.NewFlagSet("start", pflag.ContinueOnError)
		s.define(fs)
		require.NoError(t, fs.Parse(strings.Fields(args)))
		s.readTransports(fs)
		providers, err := s.providers(nil)
		require.NoError(t, err)
		provider := providers[1]
		_, isWithheld := provider.(withheldRDMA)
		require.Equal(t, withheld, isWithheld, args)
		if withheld { // A node also reads from its peers, which may offer RDMA.
			_, err = provider.NewInitiator(rdma.InitiatorConfig{})
			require.ErrorIs(t, err, rdma.ErrUnsupported)
		}
	}
}

// On a host without a device, the flag that turns RDMA on would be a remedy that does not work.
func TestWithheldRDMAWithoutADeviceAdvisesNoFlag(t *testing.T) {
	withheld := withheldRDMA{verbs.Provider{Devices: []string{"no_such_device"}}}
	_, err := withheld.NewTarget(rdma.TargetConfig{})
	require.ErrorIs(t, err, rdma.ErrUnsupported)
	require.ErrorContains(t, err, "no RDMA device")
	require.NotContains(t, err.Error(), "--transports")
}
