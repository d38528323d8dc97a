package main

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/kvd-io/kvd/server"
)

// A node reaches its stores with the credentials and file permissions of the user who runs it, on behalf of
// every client. Unless it authenticates its clients or has --insecure, it is therefore private: it listens
// only on loopback, and admits only that user and root.
//
// The gRPC and HTTP ports ask the kernel who has connected. The TCP transport and gossip need no such
// check, because they accept only secrets that a node hands out over gRPC.

const privateRemedy = "create credentials with kvctl cert node and start the node with --credentials, " +
	"or admit everyone with --insecure"

// isPrivate reports whether the node admits only its own user.
func (s *startSettings) isPrivate() bool {
	return len(s.stores) > 0 && !s.authenticates() && !s.insecure
}

// authenticates reports whether every client needs a token or a certificate.
func (s *startSettings) authenticates() bool {
	return s.Auth.Mode == server.AuthTokens || s.TLS.RequiresClientCerts()
}

// checkLoopback returns an error if other hosts could reach one of the node's ports.
func (s *startSettings) checkLoopback() error {
	for _, l := range []struct{ flag, address string }{
		{"--listen", s.ListenAddr},
		{"--tcp-listen", s.tcpListen},
		{"--gossip-listen", s.Gossip.Listen},
		{"--http-listen", s.httpListen},
	} {
		if l.address == "" {
			continue
		}
		resolved, err := net.ResolveTCPAddr("tcp", l.address)
		if err != nil {
			return usageError{fmt.Errorf("%s %s: %w", l.flag, l.address, err)}
		}
		if !resolved.IP.IsLoopback() {
			return usageError{fmt.Errorf("%s %s: the node has no authentication, so anyone on the network could "+
				"use its stores with its credentials; %s", l.flag, l.address, privateRemedy)}
		}
	}
	return nil
}

const (
	// refusalTimeout and maxRefusals limit what other users' connections can cost a private node.
	refusalTimeout = 2 * time.Second
	maxRefusals    = 16
)

// listenForOwnUser returns a listener that accepts only the connections of this user and root on this host.
// It tells other users why they are refused.
func listenForOwnUser(network, address string) (net.Listener, error) {
	if _, err := os.Stat("/proc/net/tcp"); err != nil {
		return nil, fmt.Errorf("identify local users: %w; mount /proc, or admit everyone with --insecure", err)
	}
	l, err := net.Listen(network, address)
	if err != nil {
		return nil, err
	}
	return ownUserListener{Listener: l, refusals: make(chan struct{}, maxRefusals)}, nil
}

type ownUserListener struct {
	net.Listener
	refusals chan struct{} // a semaphore for the connections that are being refused
}

func (l ownUserListener) Accept() (net.Conn, error) {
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
func (l ownUserListener) refuse(c net.Conn) {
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
		Handler:           http.HandlerFunc(respondWithRefusal),
		Protocols:         new(http.Protocols),
		ReadHeaderTimeout: refusalTimeout,
	}
	responder.Protocols.SetHTTP1(true)
	responder.Protocols.SetUnencryptedHTTP2(true)
	// Serve starts a goroutine for the connection, and returns when it finds no second one.
	_ = responder.Serve(&oneConnection{Listener: l.Listener, conn: c})
}

// respondWithRefusal answers a gRPC client or a browser.
func respondWithRefusal(w http.ResponseWriter, r *http.Request) {
	const message = "this node belongs to another user and admits nobody else; " +
		"use a cluster of your own, or ask its owner to start it with --credentials and give you a token"
	if !strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
		http.Error(w, message, http.StatusForbidden)
		return
	}
	w.Header().Set("Content-Type", "application/grpc")
	w.Header().Set(http.TrailerPrefix+"Grpc-Status", strconv.Itoa(int(codes.PermissionDenied)))
	w.Header().Set(http.TrailerPrefix+"Grpc-Message", message)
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

// peerUser returns the owner of the other end of a local TCP connection. See proc_net(5).
func peerUser(c net.Conn) (user int, found bool) {
	const localField, remoteField, stateField, userField = 1, 2, 3, 7
	const established = "01" // a socket that is closing appears to be root's
	peer := c.RemoteAddr().(*net.TCPAddr).AddrPort()
	self := c.LocalAddr().(*net.TCPAddr).AddrPort()
	// gRPC for C and Java reaches IPv4 addresses through IPv6 sockets.
	for file, form := range map[string]func(netip.Addr) []byte{"/proc/net/tcp": as4, "/proc/net/tcp6": as16} {
		table, _ := os.ReadFile(file)
		from := procAddress(form(peer.Addr()), peer.Port())
		to := procAddress(form(self.Addr()), self.Port())
		for line := range strings.Lines(string(table)) {
			f := strings.Fields(line)
			if len(f) > userField && f[localField] == from && f[remoteField] == to && f[stateField] == established {
				user, err := strconv.Atoi(f[userField])
				return user, err == nil
			}
		}
	}
	return 0, false
}

func as4(a netip.Addr) []byte  { return a.Unmap().AsSlice() }
func as16(a netip.Addr) []byte { return netip.AddrFrom16(a.As16()).AsSlice() }

// procAddress formats an address as /proc/net/tcp does.
func procAddress(ip []byte, port uint16) string {
	var text strings.Builder
	for ; len(ip) > 0; ip = ip[4:] {
		fmt.Fprintf(&text, "%08X", binary.NativeEndian.Uint32(ip))
	}
	return fmt.Sprintf("%s:%04X", &text, port)
}
