// Package memnet provides an in-memory network for tests. The fake clock of testing/synctest can
// advance while a goroutine is blocked on one of its connections, which is not true of real
// sockets.
package memnet

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"sync"
	"syscall"

	"google.golang.org/grpc/test/bufconn"
)

const defaultBufferBytes = 256 << 10

// Network connects dialers to listeners by IP address and port. The zero value is ready to use.
type Network struct {
	// BufferBytes is the memory for each direction of a connection, 256 KiB by default. It must not
	// change after the first call of Listen.
	BufferBytes int

	mu        sync.Mutex
	listeners map[string]*listener
	lastPort  uint16
}

// FreeAddr returns a loopback address that the network has not returned before.
func (n *Network) FreeAddr() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.nextAddrLocked().String()
}

func (n *Network) nextAddrLocked() netip.AddrPort {
	n.lastPort++
	return netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), 20000+n.lastPort)
}

// Listen is like net.Listen for the in-memory network. Port 0 selects a free loopback address.
func (n *Network) Listen(network, addr string) (net.Listener, error) {
	ap, err := netip.ParseAddrPort(addr)
	if err != nil {
		return nil, err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if ap.Port() == 0 {
		ap = n.nextAddrLocked()
	}
	if n.listeners[ap.String()] != nil {
		return nil, &net.OpError{Op: "listen", Net: network, Err: syscall.EADDRINUSE}
	}
	if n.listeners == nil {
		n.listeners = map[string]*listener{}
	}
	l := &listener{bufconn.Listen(cmp.Or(n.BufferBytes, defaultBufferBytes)), n, ap}
	n.listeners[ap.String()] = l
	return l, nil
}

// Dial connects to the listener at addr and waits until the connection is accepted.
func (n *Network) Dial(ctx context.Context, addr string) (net.Conn, error) {
	n.mu.Lock()
	l := n.listeners[addr]
	n.mu.Unlock()
	if l == nil {
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
	}
	return l.DialContext(ctx)
}

type listener struct {
	*bufconn.Listener
	network *Network
	addr    netip.AddrPort
}

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Close() error {
	l.network.mu.Lock()
	defer l.network.mu.Unlock()
	if l.network.listeners[l.addr.String()] == l {
		delete(l.network.listeners, l.addr.String())
	}
	return l.Listener.Close()
}
