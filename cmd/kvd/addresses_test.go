package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDeriveAddresses(t *testing.T) {
	// Each case expects, in order: the TCP transport address, the gossip address, the HTTP address
	// and the host advertised for the TCP transport.
	for args, want := range map[string][]string{
		"":                                   {"127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403", ""},
		"--listen [::1]:0":                   {"[::1]:0", "[::1]:0", "[::1]:0", ""},
		"--listen :10 --advertise kvd-0:10":  {":11", ":12", ":13", "kvd-0"},
		"--listen :10 --advertise [fd00::1]": {":11", ":12", ":13", "fd00::1"},
		"--listen a:10 --gossip-listen off":  {"a:11", "", "a:13", ""},
		"--advertise a --tcp-listen :1":      {":1", "127.0.0.1:7402", "127.0.0.1:7403", "a"},
		"--advertise a --tcp-listen b:1":     {"b:1", "127.0.0.1:7402", "127.0.0.1:7403", ""},
		"--listen a:10 --tcp-listen :1":      {":1", "a:12", "a:13", "a"},
		"--listen [::]:10 --tcp-listen :1":   {":1", "[::]:12", "[::]:13", ""},
		"--listen a:65534":                   nil,
		"--listen a":                         nil,
	} {
		s, _, err := load(t, strings.Fields(args), nil, "")
		require.NoError(t, err)
		if err = s.deriveAddresses(); want == nil {
			require.Equal(t, exitUsage, exitCode(err), args)
			continue
		}
		require.NoError(t, err)
		require.Equal(t, want, []string{s.tcpListen, s.Gossip.Listen, s.httpListen, s.tcpAdvertise}, args)
	}
}
