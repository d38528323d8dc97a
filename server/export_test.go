package server

import (
	"sync/atomic"
	"testing"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
)

// This file lets the job simulation, in package server_test, use this package's virtual clusters.

var (
	Virtual     = virtual
	VirtualDial = testDial
)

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

// Kill stops the node without any of the steps of a shutdown.
func (n *Node) Kill() (err error) {
	n.stopOnce.Do(func() {
		n.life.StopStreams()
		err = n.release()
	})
	return err
}
