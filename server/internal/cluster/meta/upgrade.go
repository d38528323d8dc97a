package meta

import (
	"context"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

// Upgrading the format of log entries
//
// A server stops at a log entry whose format it does not know. During a rolling upgrade, the new
// servers must therefore propose only the entries that the old ones apply. The meta group records the
// newest format that is allowed, and package proposal refuses any newer entry, in every group.
//
//  1. The leader of the meta group asks all servers for the newest format that they apply.
//  2. If each has answered with the leader's own format, the leader proposes an UpgradeOp.
//  3. The meta group records the format, unless a server has joined since step 1.
//  4. From then on, a server with an older format cannot join.
//
// For example, two of three servers have been upgraded and the third is down. The format stays as it is,
// because the third server may return with the old version. Once that server answers with the new
// version, or has been removed, the format is raised for good. Cache nodes apply no entries, so their
// versions do not matter.
//
// Recording each server's version in the registry was rejected. An old server would ignore the field, and
// its copy of the registry would then differ.

// upgradeInterval is the time between two attempts to raise the format.
const upgradeInterval = 30 * time.Second

// EntryFormat returns the newest format of log entries that may be proposed, as far as this node knows.
func (c *Client) EntryFormat() uint32 { return c.Registry.entryFormat.Load() }

// RunUpgrade calls Upgrade periodically while this node leads the meta group, until the cluster has
// this build's format or ctx is done. A server that fails later then holds up nothing.
//
// A lone server can hold up nothing, so it keeps its format until it needs a newer entry. A local cache
// never does, and thus stays readable for the older builds that share it.
func (c *Client) RunUpgrade(ctx context.Context) {
	for syncutil.Sleep(ctx, upgradeInterval) && c.EntryFormat() < compat.EntryFormat {
		if !c.Group.Status().Leading || len(Servers(c.Registry.Nodes())) == 1 {
			continue
		}
		attempt, cancel := context.WithTimeout(ctx, Timeout)
		if err := c.Upgrade(attempt); err != nil {
			c.Logger.Debug("keeping the format of log entries", "err", err)
		}
		cancel()
	}
}

// Upgrade allows all of this build's log entries, or returns an error that names a server which may be
// unable to apply them. This node must lead the meta group.
func (c *Client) Upgrade(ctx context.Context) error {
	op, err := c.askServers(ctx)
	if err != nil || c.EntryFormat() >= compat.EntryFormat {
		return err
	}
	if id, found := c.Registry.unlistedServer(op); found {
		return errNotUpgraded(id)
	}
	cmd := &kvdv1.Command{Format: compat.EntryFormat, Op: &kvdv1.Command_Upgrade{Upgrade: op}}
	applied, err := Propose[bool](ctx, c, cmd, "the format of log entries may or may not have been raised")
	if err != nil {
		return err
	}
	if !applied {
		id, _ := c.Registry.unlistedServer(op)
		return errNotUpgraded(id)
	}
	c.Logger.Info("all servers apply the newest format of log entries", "format", compat.EntryFormat)
	return nil
}

// askServers returns an op that lists the servers which answer, or an error if one of them has an older format.
func (c *Client) askServers(ctx context.Context) (*kvdv1.UpgradeOp, error) {
	op := &kvdv1.UpgradeOp{}
	for id, hello := range c.HelloAll(ctx) {
		if IsCache(c.Registry.Find(id)) {
			continue
		}
		// Even after the format has been raised, an operator may have returned a server to the old version.
		if hello.GetSelf().GetEntryFormat() < compat.EntryFormat {
			return nil, errNotUpgraded(id)
		}
		op.Servers = append(op.Servers, id)
	}
	slices.Sort(op.Servers)
	return op, nil
}

func errNotUpgraded(id uint64) error {
	return rpcerr.Invalid("server %d is down or runs an older kvd; start it with this version, or decommission it", id)
}

// unlistedServer returns a member that op does not vouch for, if there is one.
func (r *Registry) unlistedServer(op *kvdv1.UpgradeOp) (id uint64, found bool) {
	for _, server := range Servers(r.Nodes()) {
		if server.GetState() != Removed && !slices.Contains(op.GetServers(), server.GetNodeId()) {
			return server.GetNodeId(), true
		}
	}
	return 0, false
}

// upgrade applies an UpgradeOp whose command has the given format.
func (r *Registry) upgrade(b *engine.Batch, format uint32, op *kvdv1.UpgradeOp) (applied bool, err error) {
	if _, found := r.unlistedServer(op); found {
		return false, nil
	}
	format = max(format, r.entryFormat.Load())
	r.entryFormat.Store(format)
	return true, b.PutAux(auxFormat, nil, uint32Key(format))
}
