package kv

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/lifecycle"
	"github.com/kvd-io/kvd/server/internal/shared/proposal"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/layout"
)

// Replicas provides access to the node's shard replicas.
type Replicas interface {
	// Get returns nil if the node has no replica of the shard.
	Get(shard uint32) *replica.Replica
	All() []*replica.Replica
}

// Disk reports whether there is enough free space for writes.
type Disk interface {
	// ReadOnlyReason explains why puts must be rejected. It is empty if they are allowed.
	ReadOnlyReason() string
	// Critical reports whether disk space is so low that even deletes must be rejected.
	Critical() bool
}

// ShardsConfig configures Shards. All fields are required.
type ShardsConfig struct {
	Spec *kvdv1.ClusterSpec
	// BootID identifies this run of the node. It tells clients which process's memory the value
	// locations in responses refer to.
	BootID uint64
	// BlobTTL is how long a blob stays open, or an overwritten or deleted large value
	// stays readable, without being renewed.
	BlobTTL time.Duration

	Replicas Replicas
	Disk     Disk
	Life     *lifecycle.State
	Clock    clock.Clock
}

// Shards reads and writes this node's replicas on behalf of the node's other components and of
// other nodes. Unlike [Service], it applies no authorization, quota or admission control, so the
// components that decide those can be built on it. It is safe for concurrent use.
type Shards struct {
	spec     *kvdv1.ClusterSpec
	bootID   uint64
	blobTTL  time.Duration
	replicas Replicas
	disk     Disk
	life     *lifecycle.State
	clock    clock.Clock
	readers  readerTable
}

// NewShards returns a Shards for the replicas in cfg.Replicas.
func NewShards(cfg ShardsConfig) *Shards {
	return &Shards{
		spec:     cfg.Spec,
		bootID:   cfg.BootID,
		blobTTL:  cfg.BlobTTL,
		replicas: cfg.Replicas,
		disk:     cfg.Disk,
		life:     cfg.Life,
		clock:    cfg.Clock,
	}
}

// ShardOf returns the shard that stores key.
func (s *Shards) ShardOf(key []byte) uint32 {
	return layout.HashKey(s.spec.GetHashSeed(), key).Shard(s.spec.GetShards())
}

func (s *Shards) replica(shard uint32) (*replica.Replica, error) {
	r := s.replicas.Get(shard)
	if r == nil {
		return nil, rpcerr.NoReplica(shard)
	}
	return r, nil
}

func (s *Shards) location(l arena.Location) *kvdv1.Location {
	return &kvdv1.Location{
		BootId: s.bootID, LayoutGen: l.LayoutGen,
		Region: l.Place.Region, Offset: l.Place.Offset, Length: uint32(l.Length),
	}
}

func (s *Shards) nowMs() int64 { return s.clock.Now().UnixMilli() }

// deadlineMs returns the Unix time in milliseconds that lies ttlMs in the future. If the nodes'
// clocks disagree, it counts from the latest plausible time, so that the deadline cannot pass
// early. See clock.Cluster.
func (s *Shards) deadlineMs(ttlMs int64) int64 { return clock.Latest(s.clock).UnixMilli() + ttlMs }

// Barrier returns the replica of a shard that this node leads, once its engine has every write that
// was acknowledged before the call. It performs no authorization.
func (s *Shards) Barrier(ctx context.Context, shard uint32) (*replica.Replica, error) {
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	return r, readLinearizable(ctx, r, func() error { return nil })
}

// Remove commits a deletion that the node itself initiated, such as expiry or eviction. It proceeds
// even when disk space is low, because deleting frees space.
func (s *Shards) Remove(ctx context.Context, r *replica.Replica, op *kvdv1.ExpireOp) error {
	ctx, cancel := context.WithTimeout(ctx, expireTimeout)
	defer cancel()
	cmd := &kvdv1.Command{LeaderUnixMs: s.nowMs(), Op: &kvdv1.Command_Expire{Expire: op}}
	_, _, err := proposal.Submit(ctx, s.life, r.Number, r.Raft, cmd)
	return err
}
