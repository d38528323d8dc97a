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
	for _, c := range []struct {
		listening string
		addrs     []string
		want      bool
	}{
		{listening: "127.0.0.1:7000", addrs: []string{"127.0.0.1:7000"}, want: true},
		{listening: "[::1]:7000", addrs: []string{"[::1]:7000"}, want: true},
		{listening: "0.0.0.0:7000", addrs: []string{"127.0.0.1:7000"}, want: false},
		{listening: "[::]:7000", addrs: []string{"[::1]:7000"}, want: false},
		{listening: "10.0.0.1:7000", addrs: []string{"10.0.0.1:7000"}, want: false},
		{listening: "127.0.0.1:7000", addrs: []string{"10.0.0.1:7000"}, want: false}, // a forwarded port
		{listening: "127.0.0.1:7000", addrs: []string{"127.0.0.1:7000", "10.0.0.1:7000"}, want: false},
		{listening: "127.0.0.1:7000", addrs: []string{"kvd-1.example:7000"}, want: false},
	} {
		require.Equal(t, c.want, loopbackOnly(c.listening, c.addrs), "%+v", c)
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
