package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvd-io/kvd/server/internal/access"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cache"
	"github.com/kvd-io/kvd/server/internal/checkpoint"
	"github.com/kvd-io/kvd/server/internal/checkpoint/holder"
	"github.com/kvd-io/kvd/server/internal/cluster"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/kvstore"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/state"
)

// Components are the parts of a node. Tests inspect and disturb them through package servertest, and
// programs have no use for them.
type Components struct {
	Config      Config // with its defaults filled in
	Life        *lifecycle.State
	Metrics     *prometheus.Registry
	Credentials auth.Credentials
	Dir         *datadir.Dir
	Drives      *holder.Drives

	Cluster    *cluster.Cluster
	Access     *access.Access
	Store      *kvstore.Store
	Cache      *cache.Cache
	State      *state.Service
	Checkpoint *checkpoint.Components
}

// Components returns the node's components. None is replaced after [Start] has returned.
func (n *Node) Components() Components {
	return Components{
		Config:      n.cfg,
		Life:        n.life,
		Metrics:     n.metrics.registry.Registry,
		Credentials: n.creds,
		Dir:         n.dir,
		Drives:      n.drives,
		Cluster:     n.cluster,
		Access:      n.access,
		Store:       n.store,
		Cache:       n.cache,
		State:       n.state,
		Checkpoint:  n.checkpoint,
	}
}

// Components returns the components of the simulated node.
func (c *Core) Components() Components { return c.n.Components() }
