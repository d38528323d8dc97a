package main

import (
	"cmp"
	"math"
	"net"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// deriveAddresses fills in the listener addresses that were not set, using the ports that follow
// the --listen port. It clears the addresses of optional listeners that are turned off.
func (s *startSettings) deriveAddresses() error {
	host, portText, splitErr := net.SplitHostPort(s.ListenAddr)
	port, err := strconv.ParseUint(portText, 10, 16)
	if splitErr != nil || err != nil {
		return cliflags.Usagef("--listen address %q must be HOST:PORT, such as 10.0.0.1:7400", s.ListenAddr)
	}
	// A listener on all interfaces would otherwise offer every address, and so every network of the host.
	if meansAllInterfaces(hostOf(s.tcpListen)) {
		s.tcpAdvertise = cmp.Or(s.tcpAdvertise, hostOf(s.AdvertiseAddr))
		if s.tcpListen != "" && !meansAllInterfaces(host) {
			s.tcpAdvertise = cmp.Or(s.tcpAdvertise, host) // the default of --advertise
		}
	}
	for _, addr := range []*string{&s.tcpListen, &s.Gossip.Listen, &s.httpListen} {
		if port != 0 { // with port 0, the kernel chooses every listener's port
			port++
		}
		switch {
		case *addr == "off" && addr != &s.tcpListen:
			*addr = ""
		case *addr != "":
		case port > math.MaxUint16:
			return cliflags.Usagef(
				"--listen %s: the node also uses the next three ports; choose a lower port", s.ListenAddr)
		default:
			*addr = net.JoinHostPort(host, strconv.FormatUint(port, 10))
		}
	}
	return nil
}

func meansAllInterfaces(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }

// hostOf returns the host of HOST or HOST:PORT.
func hostOf(address string) string {
	if host, _, err := net.SplitHostPort(address); err == nil {
		return host
	}
	return strings.Trim(address, "[]")
}
