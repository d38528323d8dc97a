package server

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/membership"
	"github.com/kvd-io/kvd/server/internal/cluster/repair"
	"github.com/kvd-io/kvd/server/internal/grpcapi"
	"github.com/kvd-io/kvd/server/internal/kvstore/salvage"
	"github.com/kvd-io/kvd/storage/engine"
)

// ErrRestart is returned by Stop if the node found its data damaged, or is a cache node whose
// cluster has been replaced by a new one. On its next start, the node joins as a new member.
var ErrRestart = errors.New("the node must restart to join again")

// IsDamage reports whether err means that a node's stored data cannot be trusted.
func IsDamage(err error) bool { return repair.IsDamage(err) }

// IsIncompatible reports whether err means that a node's data directory is in a format that this
// version of kvd does not support.
func IsIncompatible(err error) bool {
	return errors.Is(err, datadir.ErrFormat) || errors.Is(err, engine.ErrFormat)
}

// RecoveryReport describes what Recover found.
type RecoveryReport = salvage.Report

// Recover builds the first node of a new cluster from the data directories of stopped nodes,
// without changing their data. The destination directory, into, must be empty. If into is "",
// Recover only reports what it would do.
func Recover(ctx context.Context, dirs []string, into string) (*RecoveryReport, error) {
	return salvage.Run(ctx, dirs, into)
}

// ReportFullDisk listens on the address of a node that has stopped because its disk is full, until
// stop is called. It answers every request with an error that says how many bytes must be freed.
func ReportFullDisk(cfg Config, needed uint64) (stop func(), err error) {
	cfg = cfg.withDefaults()
	creds, err := loadCredentials(cfg)
	if err != nil {
		return nil, err
	}
	l, err := cfg.Listen("tcp", cfg.ListenAddr)
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", cfg.ListenAddr, err)
	}
	dir := cfg.DataDir
	// Access tokens cannot be verified while storage is closed, so any caller can read the error
	// message. If the cluster requires tokens, leave the data directory's path out of it.
	if cfg.Auth.Mode == AuthTokens {
		dir = "its data directory"
	}
	message := fmt.Sprintf("the disk of %s is full; free %s or enlarge it, and the node resumes by itself",
		dir, humanize.IBytes(needed))
	return grpcapi.ServeFullDisk(l, creds.Transport(), message), nil
}

// prepareRestart marks the data directory and returns ErrRestart if a restart can resolve the given
// fatal error, as it can for damaged data or a cache node whose cluster was replaced by a new one.
// It returns nil if a restart would not help, and another error if the directory cannot be marked.
func (n *Node) prepareRestart(cause error) error {
	if !errors.Is(cause, membership.ErrReplaced) {
		return n.markIfDamaged(cause)
	}
	if err := n.dir.MarkObsolete(); err != nil {
		return err
	}
	return ErrRestart
}

// markIfDamaged marks the data directory for repair if the given error indicates damaged data. It
// returns ErrRestart if the next start will repair the node, another error if repair is impossible,
// and nil if there is no damage.
func (n *Node) markIfDamaged(cause error) error {
	if !repair.IsDamage(cause) {
		return nil
	}
	if err := repair.Mark(n.dir, n.cluster.Members, cause); err != nil {
		return err
	}
	n.log.Error("data is damaged; quarantining it and rebuilding this node from its peers", "err", cause)
	return ErrRestart
}

// join joins or creates a cluster, which gives the node its identity. If the node has quarantined
// damaged data, its health status remains damaged until it has joined.
func (n *Node) join(ctx context.Context) error {
	all, err := n.dir.Quarantined()
	if err != nil {
		return err
	}
	var previous *datadir.Quarantine
	if len(all) > 0 {
		previous = &all[len(all)-1]
		// The node restarted after it found corrupt data, which reset its metrics. Count the
		// corruption again, so that monitoring still sees it.
		n.store.Alarm.Count()
		n.life.SetDamaged(errors.New(previous.Reason))
		defer n.life.SetDamaged(nil)
	}
	return n.cluster.Members.Join(ctx, n.cluster.Gossip, previous)
}

func (n *Node) runCleaner(ctx context.Context) {
	quarantined, err := n.dir.Quarantined()
	if err != nil {
		n.log.Warn("failed to look for damaged data to delete; will retry at the next start", "err", err)
		return
	}
	repair.Cleaner{
		Self:       n.cluster.Members.Self(),
		Shards:     n.cluster.Members.Spec().GetShards(),
		Controller: n.cluster.Controller,
		Disk:       n.cluster.Disk,
		Clock:      n.cfg.Clock,
		Logger:     n.log,
	}.Run(ctx, quarantined)
}
