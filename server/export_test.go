package server

import (
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/stats"

	"github.com/kvd-io/kvd/api/kvd"
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/memnet"
)

// This file lets the simulations in package server_test use this package's virtual clusters.

var (
	Virtual     = virtual
	VirtualDial = testDial
)

// VirtualNetwork returns the network of the running virtual test.
func VirtualNetwork() *memnet.Network { return virtualNet }

// VirtualConfig returns the configuration of a node, and the offset of its clock in nanoseconds.
func VirtualConfig(t *testing.T, isServer bool) (cfg Config, skew *atomic.Int64) {
	wrong := &wrongClock{Clock: clock.System}
	cfg = testConfig(t, 0, 2)
	cfg.Clock, cfg.Logger = wrong, testLogger(t)
	if !isServer {
		cfg.Role = kvdv1.Role_ROLE_CACHE
	}
	return cfg, &wrong.offset
}

// StartWithStore starts a virtual cluster that requires tokens, and returns an operator's configuration.
func StartWithStore(t *testing.T, nodes int, store origin.Store, change ...func(*Config)) core.Config {
	auth := AuthConfig{
		Mode:           AuthTokens,
		RootTokenFile:  secretFile(t, writableRoot),
		PeerSecretFile: secretFile(t, peerSecret),
		AllowPlaintext: true,
	}
	c := startCluster(t, nodes, 2, append(change, func(cfg *Config) {
		cfg.Auth = auth
		cfg.Stores = []origin.Store{store}
	})...)
	return core.Config{Config: kvd.Config{
		Endpoints:           c.cfgs[0].Join,
		Dialer:              testDial,
		Transport:           kvd.TransportGRPC,
		Token:               writableRoot,
		AllowPlaintextToken: true,
		Logger:              testLogger(t),
	}}
}

// ObserveRPCs makes the node tell h about the RPCs that it serves.
func (c *Config) ObserveRPCs(h stats.Handler) { c.rpcStats = h }

// KeysRead returns how many keys of its replicated state a server has read from its engine.
func (n *Node) KeysRead() int { return int(n.store.Engine.Metrics().KeysRead) }

// LogEntries returns how many entries of all Raft logs a server has applied.
func (n *Node) LogEntries() int {
	entries := n.cluster.Meta.Group.Status().Applied
	for _, r := range n.store.Replicas.All() {
		entries += r.AppliedIndex()
	}
	return int(entries)
}

// Kill stops the node without any of the steps of a shutdown.
func (n *Node) Kill() (err error) {
	n.stopOnce.Do(func() {
		n.life.StopStreams()
		err = n.release()
	})
	return err
}
