package repair

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/storage/engine"
)

const cleanInterval = time.Second

// IsDamage reports whether err means that the node's stored data cannot be trusted.
func IsDamage(err error) bool {
	return errors.Is(err, datadir.ErrDamaged) || errors.Is(err, engine.ErrCorrupt) || errors.Is(err, raft.ErrLogLost)
}

// Mark records that the data in dir is damaged, and why, so that the next start quarantines it. It
// fails and changes nothing if the cluster has too few replicas to rebuild the node from.
func Mark(dir *datadir.Dir, members *membership.Manager, cause error) error {
	if !members.Redundant() {
		return fmt.Errorf("%w: no other node has a copy of the damaged data; salvage it with kvd recover or restore a backup",
			datadir.ErrInvalid)
	}
	self := members.Self()
	q := datadir.Quarantine{
		Reason:      cause.Error(),
		ClusterID:   self.GetClusterId(),
		NodeID:      self.GetNodeId(),
		Incarnation: self.GetIncarnation(),
	}
	for _, p := range members.Servers() {
		q.Peers = append(q.Peers, p.Address)
	}
	return dir.MarkDamaged(q)
}

// Controller reports on the cluster's nodes. controller.Controller implements it.
type Controller interface {
	// Members returns the state and load of each node, as the meta group's leader sees them.
	Members(context.Context, *kvdv1.MembersRequest) (*kvdv1.MembersResponse, error)
}

// Disk reports on the disk of the data directory. datadir.DiskMonitor implements it.
type Disk interface {
	// Available returns the disk space for new replicas in bytes.
	Available() uint64
}

// Cleaner deletes quarantined (damaged) data once the cluster no longer needs it.
type Cleaner struct {
	Self       *kvdv1.Identity
	Shards     uint32 // the number of shards in the cluster
	Controller Controller
	Disk       Disk
	Clock      clock.Clock
	Logger     *slog.Logger
}

// Run deletes each of the directories of damaged data as soon as that is safe. It returns when none
// is left to wait for, or when ctx is done.
func (c Cleaner) Run(ctx context.Context, all []datadir.Quarantine) {
	ticker := c.Clock.NewTicker(cleanInterval)
	defer ticker.Stop()
	for len(all) > 0 {
		select {
		case <-ticker.C():
		case <-ctx.Done():
			return
		}
		if resp, err := c.Controller.Members(ctx, &kvdv1.MembersRequest{}); err == nil {
			all = slices.DeleteFunc(all, func(q datadir.Quarantine) bool { return c.clean(q, resp.GetMembers()) })
		}
	}
}

// clean deletes the quarantined data q if that is safe. It returns false if the caller should try
// again later.
func (c Cleaner) clean(q datadir.Quarantine, members []*kvdv1.MemberStatus) (done bool) {
	var owner *kvdv1.NodeRecord
	var leaders uint32
	for _, m := range members {
		leaders += m.GetLeaders()
		if c.owns(m.GetNode(), q) {
			owner = m.GetNode()
		}
	}
	switch {
	case c.Self.GetRole() == kvdv1.Role_ROLE_CACHE:
		// A cache node has no replicas, so its quarantined directory holds no writes that the cluster
		// needs.
	case owner == nil:
		c.Logger.Warn("keeping a directory of damaged data that belongs to no known cluster member; "+
			"delete it when it is no longer needed", "path", q.Path)
		return true
	case owner.GetState() == meta.Removed:
		// The node that owned the damaged data has been removed from the cluster, which happens
		// only after all its replicas have been rebuilt on other nodes. The data is no longer
		// needed.
	case leaders == c.Shards && c.Disk.Available() < q.Size():
		// The disk has less free space than the damaged data occupies, so rebuilding this node's
		// replicas may need that space. Every shard has a leader, and a leader has all acknowledged
		// writes, so deleting the data before the rebuild loses nothing.
	default:
		return false
	}
	if err := q.Delete(); err != nil {
		c.Logger.Warn("failed to delete damaged data; will retry at the next start", "path", q.Path, "err", err)
	} else {
		c.Logger.Info("deleted damaged data that the cluster no longer needs", "path", q.Path)
	}
	return true
}

// owns reports whether q holds the damaged data of node r.
func (c Cleaner) owns(r *kvdv1.NodeRecord, q datadir.Quarantine) bool {
	if q.ClusterID == "" {
		// The damaged directory had lost its identity file. Assume that it belonged to the node that
		// this one replaced.
		return r.GetReplacedBy() == c.Self.GetNodeId()
	}
	return q.ClusterID == c.Self.GetClusterId() && q.Incarnation == r.GetIncarnation()
}
