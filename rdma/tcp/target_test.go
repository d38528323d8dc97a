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
		{"127.0.0.1:7000", []string{"127.0.0.1:7000"}, true},
		{"[::1]:7000", []string{"[::1]:7000"}, true},
		{"0.0.0.0:7000", []string{"127.0.0.1:7000"}, false},
		{"[::]:7000", []string{"[::1]:7000"}, false},
		{"10.0.0.1:7000", []string{"10.0.0.1:7000"}, false},
		{"127.0.0.1:7000", []string{"10.0.0.1:7000"}, false}, // a forwarded port
		{"127.0.0.1:7000", []string{"127.0.0.1:7000", "10.0.0.1:7000"}, false},
		{"127.0.0.1:7000", []string{"kvd-1.example:7000"}, false},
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
		{Provider{}, true},
		{Provider{AdvertiseAddr: "192.0.2.1"}, false},
		{Provider{AdvertiseAddr: "192.0.2.1", ServerTLS: server}, true},
	} {
		r := newUnconnected(t, c.p, 4096)
		require.Equal(t, c.want, r.target.Confidential(), "%+v", c.p.AdvertiseAddr)
	}
}
