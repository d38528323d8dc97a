package main

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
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
		verbs := providers[1]
		_, isWithheld := verbs.(withheldRDMA)
		require.Equal(t, withheld, isWithheld, args)
		if withheld { // A node also reads from its peers, which may offer RDMA.
			_, err = verbs.NewInitiator(rdma.InitiatorConfig{})
			require.ErrorIs(t, err, rdma.ErrUnsupported)
		}
	}
}
