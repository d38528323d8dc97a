package main

import (
	"fmt"
	"net"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// The target of the hardware check accepts and refuses the same variables as a node.
func TestNodeDevices(t *testing.T) {
	t.Setenv("KVD_RDMA_PKEY", "0x8001")
	devices, err := nodeDevices()
	require.NoError(t, err)
	require.EqualValues(t, 0x8001, devices.PKey)

	t.Setenv("KVD_RDMA_PKEY", "")
	_, err = nodeDevices()
	require.ErrorAs(t, err, new(cliflags.UsageError))
}

func TestBindNodePorts(t *testing.T) {
	tcp, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer tcp.Close()
	udp, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	defer udp.Close()
	tcpPort := tcp.Addr().(*net.TCPAddr).Port
	udpPort := udp.LocalAddr().(*net.UDPAddr).Port
	for _, first := range []int{tcpPort, tcpPort - 1, tcpPort - 2, udpPort - 2} {
		_, _, err := bindNodePorts(fmt.Sprint("127.0.0.1:", first))
		require.ErrorIs(t, err, syscall.EADDRINUSE, first)
	}
}
