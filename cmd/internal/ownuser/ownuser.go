// Package ownuser limits a TCP port on loopback to the user who runs the process, and root. A server that has no
// authentication would otherwise lend its credentials to every user of the host.
package ownuser

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc/codes"
)

const (
	// refusalTimeout and maxRefusals limit what other users' connections can cost the server.
	refusalTimeout = 2 * time.Second
	maxRefusals    = 16
)

// Supported reports whether [Listen] can work on this operating system.
const Supported = runtime.GOOS == "linux"

// Listen returns a listener that accepts only the connections of this user and root on this host. It answers
// the HTTP and gRPC requests of other users with the text of refusal.
func Listen(network, address, refusal string) (net.Listener, error) {
	if !Supported {
		return nil, errors.New("identifying local users requires Linux; admit everyone with --insecure")
	}
	if _, err := os.Stat("/proc/net/tcp"); err != nil {
		return nil, fmt.Errorf("identify local users: %w; mount /proc, or admit everyone with --insecure", err)
	}
	l, err := net.Listen(network, address)
	if err != nil {
		return nil, err
	}
	return listener{Listener: l, message: refusal, refusals: make(chan struct{}, maxRefusals)}, nil
}

type listener struct {
	net.Listener
	message  string
	refusals chan struct{} // a semaphore for the connections that are being refused
}

func (l listener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		switch user, found := peerUser(c); {
		case !found:
			// The kernel can omit a socket while its table changes. Clients retry a closed
			// connection, but not a refusal.
			_ = c.Close()
		case user == os.Geteuid() || user == 0:
			return c, nil
		default:
			l.refuse(c)
		}
	}
}

// refuse answers the requests on c with an error for a short while, and then closes it.
func (l listener) refuse(c net.Conn) {
	select {
	case l.refusals <- struct{}{}:
	default:
		_ = c.Close()
		return
	}
	time.AfterFunc(refusalTimeout, func() {
		_ = c.Close()
		<-l.refusals
	})
	responder := http.Server{
		Handler:           http.HandlerFunc(l.respondWithRefusal),
		Protocols:         new(http.Protocols),
		ReadHeaderTimeout: refusalTimeout,
	}
	responder.Protocols.SetHTTP1(true)
	responder.Protocols.SetUnencryptedHTTP2(true)
	// Serve starts a goroutine for the connection, and returns when it finds no second one.
	_ = responder.Serve(&oneConnection{Listener: l.Listener, conn: c})
}

// respondWithRefusal answers a gRPC client or a browser.
func (l listener) respondWithRefusal(w http.ResponseWriter, r *http.Request) {
	if !strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
		http.Error(w, l.message, http.StatusForbidden)
		return
	}
	w.Header().Set("Content-Type", "application/grpc")
	w.Header().Set(http.TrailerPrefix+"Grpc-Status", strconv.Itoa(int(codes.PermissionDenied)))
	w.Header().Set(http.TrailerPrefix+"Grpc-Message", l.message)
	w.WriteHeader(http.StatusOK)
}

// oneConnection is a listener that yields a connection that another has accepted. It leaves that one open.
type oneConnection struct {
	net.Listener
	conn net.Conn
}

func (l *oneConnection) Accept() (net.Conn, error) {
	c := l.conn
	if c == nil {
		return nil, net.ErrClosed
	}
	l.conn = nil
	return c, nil
}

func (*oneConnection) Close() error { return nil }

// peerUser returns the owner of the other end of a local TCP connection.
func peerUser(c net.Conn) (user int, found bool) {
	peer := c.RemoteAddr().(*net.TCPAddr).AddrPort()
	self := c.LocalAddr().(*net.TCPAddr).AddrPort()
	if user, found := queryOwner(peer, self); found {
		return user, true
	}
	return scanForOwner(peer, self)
}

// scanForOwner is like queryOwner, for kernels and sandboxes that lack sock_diag. It reads the table
// of all sockets, which is too slow for a host with thousands. See proc_net(5).
func scanForOwner(peer, self netip.AddrPort) (user int, found bool) {
	const established = 1 // a socket that is closing appears to be root's
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, false
	}
	// gRPC for C and Java reaches IPv4 addresses through IPv6 sockets. A host may lack either table.
	ipv4, _ := proc.NetTCP()  //nolint:staticcheck // Its replacement is sock_diag.
	ipv6, _ := proc.NetTCP6() //nolint:staticcheck // Its replacement is sock_diag.
	for _, s := range append(ipv4, ipv6...) {
		if s.St == established && isAddress(peer, s.LocalAddr, s.LocalPort) && isAddress(self, s.RemAddr, s.RemPort) {
			return int(s.UID), true
		}
	}
	return 0, false
}

func isAddress(a netip.AddrPort, ip net.IP, port uint64) bool {
	return ip.Equal(a.Addr().AsSlice()) && port == uint64(a.Port())
}
