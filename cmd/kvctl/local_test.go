package main

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyConfigurationSelectsACluster(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = listener.Close() }()
	isLocal := func(command string, flags ...string) bool {
		s := &settings{}
		cmd, _, err := newRootWith(s).Find([]string{command})
		require.NoError(t, err)
		s.command = cmd
		s.endpoints = []string{listener.Addr().String()} // stands for the default address
		require.NoError(t, cmd.ParseFlags(flags))
		return s.isLocal()
	}
	const url = "--namespace=s3://bucket"
	t.Setenv("KVD_ENDPOINTS", "")
	require.True(t, isLocal("get", url))
	require.True(t, isLocal("put", url))
	require.False(t, isLocal("get"))
	require.False(t, isLocal("flush", url))
	require.False(t, isLocal("resolve", url))
	require.False(t, isLocal("get", url, "--endpoints=node:7400"))
	t.Setenv("KVD_ENDPOINTS", "node:7400")
	require.False(t, isLocal("get", url))
}
