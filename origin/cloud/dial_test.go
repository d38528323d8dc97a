package cloud

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestConnectionsSpreadOverAddresses(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const name, dead = "store.example:443", "192.0.2.3:443"
		var addrs []netip.Addr
		want := map[string]int{name: 4} // in place of the dead address
		for i := range byte(8) {
			addrs = append(addrs, netip.AddrFrom4([4]byte{192, 0, 2, i}))
			want[addrs[i].String()+":443"] = 4
		}
		delete(want, dead)
		lookUp := func(context.Context, string, string) ([]netip.Addr, error) {
			addrs = slices.Concat(addrs[1:], addrs[:1])
			return append(slices.Clone(addrs), netip.MustParseAddr("2001:db8::1")), nil
		}
		connected := map[string]int{}
		dial := func(ctx context.Context, _, address string) (net.Conn, error) {
			if address == dead {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			connected[address]++
			return &net.TCPConn{}, nil
		}
		d := newSpreadingDialer(dial, lookUp)
		for range 32 {
			_, err := d.DialContext(t.Context(), "tcp", name)
			require.NoError(t, err)
		}
		require.Equal(t, want, connected)
	})
}
