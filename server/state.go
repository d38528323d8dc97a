package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/state"
)

func (c Config) stateSettings() state.Settings {
	return state.Settings{Stores: c.Stores, Name: c.State, From: c.StateFrom}
}

// inherit implements membership.Config.Inherit.
func (c Config) inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	if err := c.stateSettings().Inherit(ctx, spec); err != nil {
		return refuseInvalidState(err)
	}
	if spec.GetGeneration() == 1 { // a first start and a mistyped name look the same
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

func (n *Node) newArchive() *state.Archive {
	spec := n.members.Spec()
	return state.NewArchive(n.cfg.Stores, func() string {
		return cmp.Or(state.Name(n.cfg.State, spec, &n.link), spec.GetStateFrom())
	})
}

func (n *Node) newState() *state.Service {
	return state.New(state.Config{
		Settings:   n.cfg.stateSettings(),
		Lease:      n.cfg.StateLease,
		NodeID:     n.members.NodeID(),
		Address:    n.members.Address,
		Spec:       n.members.Spec(),
		Meta:       n.metaClient,
		Link:       &n.link,
		Catalogs:   n.catalogs,
		CheckClean: func(ctx context.Context, namespace uint32) error { return n.writeBack.CheckClean(ctx, namespace) },
		TransferLeader: func(ctx context.Context, to raft.NodeID) error {
			group := n.host.Group(0)
			if group == nil { // the node is stopping
				return raft.ErrNotLeader
			}
			return group.TransferLeader(ctx, to)
		},
		Connected: n.members.Connected,
		Dial:      n.peers.ConnTo,
		Life:      n.life,
		Logger:    n.log,
	})
}

// loadState starts the keeper of the cluster's state, and waits until a new cluster has loaded it.
func (n *Node) loadState(ctx context.Context) error {
	if !n.cfg.isCache() {
		n.life.Go(n.state.Run)
	}
	if !n.state.Restored() {
		n.log.Info("waiting for the cluster to load its state")
	}
	return refuseInvalidState(n.state.AwaitRestored(ctx))
}

// getsRevocations reports whether this node would know that a token was revoked. Once a cluster has been
// replaced, operators revoke tokens in its successor.
func (n *Node) getsRevocations() bool {
	link := n.link.Get()
	replaced := link.GetStanding() == kvdv1.StateLink_STANDING_REPLACED && link.GetClusterId() == n.ClusterID()
	return !replaced && n.metaIsCurrent()
}
