package main

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
)

// listenForOwnUser returns a listener on IPv4 loopback that closes the connections of other users, except
// root. It lets a node without tokens use this user's files and credentials on a shared host.
func listenForOwnUser(network, address string) (net.Listener, error) {
	if _, err := os.Stat("/proc/net/tcp"); err != nil {
		return nil, fmt.Errorf("identify local users: %w; pass --store to kvd dev, which then admits all", err)
	}
	l, err := net.Listen(network, address)
	if err != nil {
		return nil, err
	}
	return ownUserListener{l}, nil
}

type ownUserListener struct{ net.Listener }

func (l ownUserListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if user, found := peerUser(c); found && (user == os.Geteuid() || user == 0) {
			return c, nil
		}
		_ = c.Close()
	}
}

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
