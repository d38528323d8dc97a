package main

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDevRefusesTLS(t *testing.T) {
	for _, args := range [][]string{{"--credentials=certs/node"}, {"--tls-cert", "node.crt"}} {
		s := &devSettings{nodes: 1, temporary: true, nodeArgs: args}
		require.ErrorContains(t, s.run(t.Context(), io.Discard, io.Discard), "use kvd start", args)
	}
}

func TestDevRefusesPortsOutOfRange(t *testing.T) {
	for _, port := range []int{-1, 65513} {
		s := &devSettings{nodes: 3, temporary: true, port: port}
		require.ErrorContains(t, s.run(t.Context(), io.Discard, io.Discard), "must be from 0 to 65512", port)
	}
}

func TestDevAccess(t *testing.T) {
	hosts := []string{"10.0.0.1"}
	for name, test := range map[string]struct {
		settings        devSettings
		identifiesUsers bool
		want            []string // nil if the settings are refused
	}{
		"hosts stay private":    {settings: devSettings{hosts: hosts}, identifiesUsers: true, want: []string{"--own-host"}},
		"hosts with --insecure": {settings: devSettings{hosts: hosts, insecure: true}, want: []string{"--insecure"}},
		"macOS":                 {want: []string{"--insecure"}},
		"macOS with hosts":      {settings: devSettings{hosts: hosts}},
		"macOS with a store":    {settings: devSettings{stores: []string{"file:///"}}},
	} {
		err := test.settings.passAccess(test.identifiesUsers)
		require.Equal(t, test.want == nil, err != nil, "%s: %v", name, err)
		require.Equal(t, test.want, test.settings.nodeArgs, name)
	}
}
