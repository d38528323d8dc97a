package main

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
	"github.com/kvd-io/kvd/rdma/tcp"
	"github.com/kvd-io/kvd/server"
)

// defaultTransports lists all transports. A host without RDMA devices skips verbs.
var defaultTransports = []string{"shm", "verbs", "tcp"}

// providers returns the configured transports. The TLS argument is nil if TLS is disabled.
func (s *startSettings) providers(secure *server.TLS) ([]rdma.Provider, error) {
	var out []rdma.Provider
	for _, name := range s.transports {
		switch name {
		case "shm":
			p := &shm.Provider{SocketDir: s.shmDir}
			for _, u := range s.shmUIDs {
				if u == "any" {
					p.AllowedUIDs = append(p.AllowedUIDs, shm.AnyUID)
					continue
				}
				uid, err := strconv.ParseUint(u, 10, 32)
				if err != nil {
					return nil, cliflags.Usagef("shm-uids: invalid user ID %q", u)
				}
				p.AllowedUIDs = append(p.AllowedUIDs, uint32(uid))
			}
			out = append(out, p)
		case "tcp":
			p := &tcp.Provider{ListenAddr: s.tcpListen, AdvertiseAddr: s.tcpAdvertise}
			if secure != nil {
				p.ServerTLS = secure.ServerConfig()
			}
			out = append(out, p)
		case "verbs":
			p := s.verbs
			p.PreferAddress = s.ownAddress()
			if err := cliflags.ValidateRDMA(p); err != nil {
				return nil, cliflags.Usagef("%w", err)
			}
			if s.withholdsRDMA {
				out = append(out, withheldRDMA{p})
			} else {
				out = append(out, p)
			}
		default:
			return nil, cliflags.Usagef("transports: %q: must be shm, verbs or tcp", name)
		}
	}
	isVerbs := func(p rdma.Provider) bool { return p.Name() == "verbs" }
	if s.RequireRDMA && !slices.ContainsFunc(out, isVerbs) {
		return nil, cliflags.Usagef(
			"--require-rdma is set, but --transports (%s) does not include verbs", strings.Join(s.transports, ","))
	}
	return out, nil
}

// ownAddress returns this node's advertised IP address, or the zero Addr if it is unknown. An RDMA
// port can have several addresses (GIDs), and the one that matches this IP address is the most
// likely to be reachable.
func (s *startSettings) ownAddress() netip.Addr {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	for _, address := range []string{s.AdvertiseAddr, s.ListenAddr} {
		addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", hostOf(address))
		if len(addrs) > 0 && !addrs[0].Unmap().IsUnspecified() {
			return addrs[0].Unmap()
		}
	}
	return netip.Addr{}
}
