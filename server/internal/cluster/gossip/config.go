package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
)

var (
	// ErrConfig indicates an invalid configuration or address.
	ErrConfig = errors.New("gossip: invalid configuration")
	// ErrForeign indicates that the peer belongs to another cluster or uses a different key.
	// Retrying will not help.
	ErrForeign = errors.New("gossip: rejected by peer")
	// ErrUnreachable indicates a connection or name resolution failure. The call may be retried.
	ErrUnreachable = errors.New("gossip: no peer reachable")
	// ErrClosed is returned after Close.
	ErrClosed = errors.New("gossip: closed")
)

// Config configures gossip for one node. The IDs, BootSeq, Key and ListenAddr are required.
type Config struct {
	ClusterID   string // sent in every packet as the memberlist label
	NodeID      uint64
	Incarnation uint64 // tells apart data directories with the same NodeID; survives restarts
	// BootSeq must increase with every restart. Peers use it to tell this node's new address
	// from an old one that is still being gossiped.
	BootSeq uint64
	Key     Key

	// ListenAddr is the IP:PORT to bind for UDP and TCP; port 0 picks a free port. AdvertiseAddr is
	// the address that peers use. It defaults to the bound address.
	ListenAddr    string
	AdvertiseAddr string
	// Meta is the metadata to publish. Its NodeID, Incarnation and BootSeq are overwritten with
	// the values in this Config.
	Meta Meta

	// Seeds returns HOST:PORT addresses to join. It is called periodically while no peer is alive.
	Seeds func(ctx context.Context) []string
	// Lookup resolves a host name. It defaults to the system resolver.
	Lookup func(ctx context.Context, host string) ([]string, error)
	// Admit is an additional check on peers that have the right key and cluster ID. Returning an
	// error rejects the peer. It must not block or call methods of Gossip.
	Admit func(Meta) error
	// OnEvent receives member changes on a single goroutine. Changes that occur while it runs are
	// coalesced per node. It must not call Close.
	OnEvent func(Event)

	Timing Timing // default: BusyLAN
	Logger *slog.Logger
	Clock  clock.Clock // default: clock.System
}

// Timing holds the parameters of failure detection and dissemination.
type Timing struct {
	// One peer is probed every ProbeInterval. If it does not respond within ProbeTimeout, other
	// peers probe it indirectly.
	ProbeInterval, ProbeTimeout time.Duration
	// SuspicionMult sets the time until a suspect node is declared dead: SuspicionMult *
	// ProbeInterval * max(1, log10(nodes)).
	SuspicionMult int
	// AwarenessMax is the largest factor by which an overloaded node slows its own probes.
	AwarenessMax int
	// GossipInterval is the time between broadcasts of updates. PushPullInterval is the time
	// between full state exchanges with one peer.
	GossipInterval, PushPullInterval time.Duration
	// StreamTimeout bounds each TCP exchange.
	StreamTimeout time.Duration
	// RejoinInterval is the time between attempts to contact unreachable nodes.
	RejoinInterval time.Duration
}

// BusyLAN returns timing for heavily loaded hosts on one LAN. A node is declared dead about 15 to
// 20 seconds after its last response.
func BusyLAN() Timing {
	return Timing{
		ProbeInterval:    2 * time.Second,
		ProbeTimeout:     time.Second,
		SuspicionMult:    6,
		AwarenessMax:     8,
		GossipInterval:   200 * time.Millisecond,
		PushPullInterval: 30 * time.Second,
		StreamTimeout:    10 * time.Second,
		RejoinInterval:   10 * time.Second,
	}
}

// Loopback returns fast timing for tests on one machine.
func Loopback() Timing {
	return Timing{
		ProbeInterval:    200 * time.Millisecond,
		ProbeTimeout:     100 * time.Millisecond,
		SuspicionMult:    5,
		AwarenessMax:     2,
		GossipInterval:   20 * time.Millisecond,
		PushPullInterval: time.Second,
		StreamTimeout:    2 * time.Second,
		RejoinInterval:   200 * time.Millisecond,
	}
}

func (c Config) withDefaults() Config {
	if c.Timing == (Timing{}) {
		c.Timing = BusyLAN()
	}
	if c.Seeds == nil {
		c.Seeds = func(context.Context) []string { return nil }
	}
	if c.Lookup == nil {
		c.Lookup = net.DefaultResolver.LookupHost
	}
	if c.Admit == nil {
		c.Admit = func(Meta) error { return nil }
	}
	if c.OnEvent == nil {
		c.OnEvent = func(Event) {}
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.Clock == nil {
		c.Clock = clock.System
	}
	c.Meta.NodeID = c.NodeID
	c.Meta.Incarnation = c.Incarnation
	c.Meta.BootSeq = c.BootSeq
	c.Meta.Leaving = false
	return c
}

// maxLabel is memberlist's limit on the label length, in bytes.
const maxLabel = 255

// Validate returns an error wrapping ErrConfig if c is invalid.
func (c Config) Validate() error {
	c = c.withDefaults()
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w: %s", ErrConfig, fmt.Sprintf(format, args...))
	}
	switch {
	case c.ClusterID == "" || len(c.ClusterID) > maxLabel:
		return bad("cluster ID has %d bytes, want 1 to %d", len(c.ClusterID), maxLabel)
	case c.NodeID == 0 || c.Incarnation == 0 || c.BootSeq == 0:
		return bad("node ID %d, incarnation %016x and boot sequence number %d must all be nonzero",
			c.NodeID, c.Incarnation, c.BootSeq)
	case c.Key == Key{}:
		return bad("encryption key must not be all zeros")
	case c.Timing.ProbeInterval <= 0 || c.Timing.ProbeTimeout <= 0 || c.Timing.ProbeTimeout > c.Timing.ProbeInterval:
		return bad("probe interval %v and probe timeout %v must be positive, and the timeout must not exceed the interval",
			c.Timing.ProbeInterval, c.Timing.ProbeTimeout)
	case c.Timing.SuspicionMult < 1 || c.Timing.AwarenessMax < 1 || c.Timing.GossipInterval <= 0 ||
		c.Timing.PushPullInterval <= 0 || c.Timing.StreamTimeout <= 0 || c.Timing.RejoinInterval <= 0:
		return bad("all timing parameters must be positive, got %+v", c.Timing)
	}
	listen, err := netip.ParseAddrPort(c.ListenAddr)
	if err != nil {
		return bad("listen address %q: want IP:PORT, such as 10.0.0.1:7946", c.ListenAddr)
	}
	if c.AdvertiseAddr != "" {
		if adv, err := netip.ParseAddrPort(c.AdvertiseAddr); err != nil || adv.Port() == 0 || adv.Addr().IsUnspecified() {
			return bad("advertise address %q: want an IP:PORT that peers can reach", c.AdvertiseAddr)
		}
	} else if listen.Addr().IsUnspecified() {
		return bad("an advertise address is required when listening on all interfaces (%s)", c.ListenAddr)
	}
	if _, err := c.Meta.encode(); err != nil {
		return err
	}
	return nil
}
