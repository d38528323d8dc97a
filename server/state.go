package server

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/state"
)

func (c Config) stateSettings() state.Settings {
	return state.Settings{Stores: c.Stores, Name: c.State}
}

// inherit implements membership.Config.Inherit. It fills in a new cluster's spec from the state
// that an earlier cluster saved in the bucket.
func (c Config) inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	if err := c.stateSettings().Inherit(ctx, spec); err != nil {
		return refuseInvalidState(err)
	}
	// Generation 1 means that no earlier cluster's state was found in the bucket. That is normal on
	// a first start, but a mistyped --state location looks the same, so always warn.
	if spec.GetGeneration() == 1 {
		c.Logger.Warn("no cluster has used this state before; if this one should be a successor, "+
			"correct --state and start the servers again with empty data directories", "state", c.State)
	}
	return nil
}

func refuseInvalidState(err error) error {
	if errors.Is(err, state.ErrInvalid) {
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
	return err
}

// checkStateSetting refuses a server whose --state is not the one that its cluster has recorded. A
// cache node never writes to the state, and simply reads the recorded one.
func (n *Node) checkStateSetting() error {
	if n.cfg.isCache() {
		return nil
	}
	return refuseInvalidState(n.state.CheckSetting())
}

// loadState starts the task that manages the cluster's state in the bucket whenever this node leads
// the meta group. It then waits until a new cluster has loaded that state.
func (n *Node) loadState(ctx context.Context) error {
	// A server that has just joined has only now received the cluster's metadata.
	if err := n.checkStateSetting(); err != nil {
		return err
	}
	if !n.cfg.isCache() {
		n.life.Go(n.state.Run)
	}
	if !n.state.Restored() {
		n.log.Info("waiting for the cluster to load its state")
	}
	return refuseInvalidState(n.state.AwaitRestored(ctx))
}
