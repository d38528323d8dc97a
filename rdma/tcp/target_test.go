package tcp

import (
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A target without TLS counts as confidential only if the listener and every advertised address are
// loopback.
func TestLoopbackOnly(t *testing.T) {
	for name, c := range map[string]struct {
		listening string
		addrs     []string
		want      bool
	}{
		"IPv4 loopback":  {listening: "127.0.0.1:7000", addrs: []string{"127.0.0.1:7000"}, want: true},
		"IPv6 loopback":  {listening: "[::1]:7000", addrs: []string{"[::1]:7000"}, want: true},
		"IPv4 wildcard":  {listening: "0.0.0.0:7000", addrs: []string{"127.0.0.1:7000"}, want: false},
		"IPv6 wildcard":  {listening: "[::]:7000", addrs: []string{"[::1]:7000"}, want: false},
		"routable":       {listening: "10.0.0.1:7000", addrs: []string{"10.0.0.1:7000"}, want: false},
		"forwarded port": {listening: "127.0.0.1:7000", addrs: []string{"10.0.0.1:7000"}, want: false},
		"also advertised as routable": {
			listening: "127.0.0.1:7000", addrs: []string{"127.0.0.1:7000", "10.0.0.1:7000"}, want: false,
		},
		"host name": {listening: "127.0.0.1:7000", addrs: []string{"kvd-1.example:7000"}, want: false},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, c.want, loopbackOnly(c.listening, c.addrs))
		})
	}
}

func TestIdleConnectionsDoNotBlockClients(t *testing.T) {
	r := newUnconnected(t, Provider{HandshakeTimeout: time.Hour}, 4096)
	for range maxHandshakes {
		c, err := net.Dial("tcp", r.target.ln.Addr().String())
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() })
	}
	r.connect()
}

func TestConfidential(t *testing.T) {
	server := serving(newAuthority(t).certificate())
	for _, c := range []struct {
		p    Provider
		want bool
	}{
		{p: Provider{}, want: true},
		{p: Provider{AdvertiseAddr: "192.0.2.1"}, want: false},
		{p: Provider{AdvertiseAddr: "192.0.2.1", ServerTLS: server}, want: true},
	} {
		r := newUnconnected(t, c.p, 4096)
		require.Equal(t, c.want, r.target.Confidential(), "%+v", c.p.AdvertiseAddr)
	}
}
