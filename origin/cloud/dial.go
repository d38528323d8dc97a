package cloud

import (
	"context"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"
)

// addressTimeout is how long one of a host's several addresses may take to accept a connection.
const addressTimeout = 500 * time.Millisecond

// A spreadingDialer connects to the addresses of a host in turn. A net.Dialer always takes the first,
// and concurrent dials share one lookup, so nearly all requests would go to one of a store's servers.
// It is safe for concurrent use.
type spreadingDialer struct {
	dial   dialFunc
	lookUp lookUpFunc
	turn   atomic.Uint32
}

// A lookUpFunc is like net.Resolver.LookupNetIP.
type lookUpFunc = func(ctx context.Context, network, host string) ([]netip.Addr, error)

func newSpreadingDialer(dial dialFunc, lookUp lookUpFunc) *spreadingDialer {
	d := &spreadingDialer{dial: dial, lookUp: lookUp}
	d.turn.Store(rand.Uint32()) // so that processes with few connections differ
	return d
}

func (d *spreadingDialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}
	addrs, err := d.lookUp(ctx, "ip", host)
	if err != nil {
		return nil, &net.OpError{Op: "dial", Net: network, Err: err}
	}
	chosen := net.JoinHostPort(d.choose(addrs).String(), port)
	if len(addrs) == 1 {
		return d.dial(ctx, network, chosen)
	}
	limited, cancel := context.WithTimeout(ctx, addressTimeout)
	defer cancel()
	if conn, err := d.dial(limited, network, chosen); err == nil {
		return conn, nil
	}
	// Dialing the name tries all addresses, of both families.
	return d.dial(ctx, network, address)
}

// choose returns the next address of the family that the resolver prefers. addrs is not empty.
func (d *spreadingDialer) choose(addrs []netip.Addr) netip.Addr {
	prefersIPv4 := addrs[0].Unmap().Is4()
	var preferred []netip.Addr
	for _, addr := range addrs {
		if addr.Unmap().Is4() == prefersIPv4 {
			preferred = append(preferred, addr.Unmap())
		}
	}
	slices.SortFunc(preferred, netip.Addr.Compare) // DNS may rotate them in step with the turns
	return preferred[d.turn.Add(1)%uint32(len(preferred))]
}
