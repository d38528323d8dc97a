package devcluster

import (
	"net"
	"strconv"

	"github.com/kvd-io/kvd/internal/base/ports"
)

// PortsPerNode is the number of ports on which a node listens.
const PortsPerNode = 4

const loopback = "127.0.0.1"

// nodeAddrs holds the listen addresses of one node.
type nodeAddrs struct{ grpc, tcp, gossip, metrics string }

func newNodeAddrs(addrs []string) nodeAddrs {
	return nodeAddrs{grpc: addrs[0], tcp: addrs[1], gossip: addrs[2], metrics: addrs[3]}
}

// reserveAddrs returns the addresses of the ith founding node. No other cluster gets them before release is called.
func (cfg Config) reserveAddrs(i int) (addrs nodeAddrs, release func(), err error) {
	host := loopback
	if len(cfg.Hosts) > 0 {
		host = cfg.Hosts[i]
	}
	if cfg.Port == 0 {
		addrs, err = freeAddrs(host)
		return addrs, func() {}, err
	}
	// The TCP ports must stay free for the node, so the UDP port with the number of its gRPC port serves as a lock.
	first := cfg.Port + i*PortStride
	lock, err := net.ListenPacket("udp", net.JoinHostPort(host, strconv.Itoa(first)))
	if err != nil {
		return nodeAddrs{}, nil, err
	}
	release = func() { _ = lock.Close() }
	if addrs, err = fixedAddrs(host, first); err != nil {
		release()
		return nodeAddrs{}, nil, err
	}
	return addrs, release, nil
}

func freeAddrs(host string) (nodeAddrs, error) {
	addrs, err := ports.TakeAddrs(host, PortsPerNode)
	if err != nil {
		return nodeAddrs{}, err
	}
	return newNodeAddrs(addrs), nil
}

// fixedAddrs returns consecutive addresses, or an error if one is in use. Without that check, a node of another
// cluster could answer the health check of a node that failed to listen, and the other nodes would join it.
func fixedAddrs(host string, first int) (nodeAddrs, error) {
	var addrs []string
	for port := first; port < first+PortsPerNode; port++ {
		addr := net.JoinHostPort(host, strconv.Itoa(port))
		l, err := net.Listen("tcp", addr)
		if err != nil {
			return nodeAddrs{}, err
		}
		_ = l.Close()
		addrs = append(addrs, addr)
	}
	return newNodeAddrs(addrs), nil
}
