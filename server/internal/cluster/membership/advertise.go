package membership

import (
	"context"
	"net"
	"net/netip"
	"strings"
)

// Advertise sets the gRPC address that the node advertises, given the --advertise and --listen
// settings and the address that the listener is bound to.
func (m *Manager) Advertise(ctx context.Context, advertise, listen string, bound net.Addr) {
	if _, _, err := net.SplitHostPort(advertise); err == nil {
		m.SetAddress(advertise)
		return
	}
	host, _, _ := net.SplitHostPort(listen)
	switch {
	case advertise != "":
		host = strings.Trim(advertise, "[]")
	case host == "" || net.ParseIP(host).IsUnspecified():
		host = m.localIP(ctx)
		m.log.Info("listening on all interfaces; set --advertise to choose the address that peers and clients connect to",
			"advertise", host)
	}
	_, port, _ := net.SplitHostPort(bound.String())
	m.SetAddress(net.JoinHostPort(host, port))
}

// resolveOwnHost returns the IP address at which other hosts reach this one, given its advertised
// name or address. A host may resolve its own name differently than others do: Debian's /etc/hosts
// maps it to 127.0.1.1. Such an answer is of no use to peers, so the route to them decides instead.
func (m *Manager) resolveOwnHost(ctx context.Context, host string) (string, error) {
	if _, err := netip.ParseAddr(host); err == nil {
		return host, nil
	}
	ips, err := m.lookup(ctx, host)
	if err != nil {
		return "", err
	}
	for _, ip := range ips {
		if net.ParseIP(ip).IsGlobalUnicast() {
			return ip, nil
		}
	}
	return m.localIP(ctx), nil
}

// localIP returns the address from which this host reaches the nodes in --join. If there is no
// route to them, it returns the first address that other hosts could reach.
func (m *Manager) localIP(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	seeds, _ := m.resolveSeeds(ctx, m.cfg.Join)
	for _, s := range seeds {
		// Connecting a UDP socket selects a route without sending anything.
		if conn, err := net.Dial("udp", s.address); err == nil {
			ip := conn.LocalAddr().(*net.UDPAddr).IP
			_ = conn.Close()
			if ip.IsGlobalUnicast() {
				return ip.String()
			}
		}
	}
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if n, ok := a.(*net.IPNet); ok && n.IP.IsGlobalUnicast() {
			return n.IP.String()
		}
	}
	return "127.0.0.1"
}
