// Package sweeper deletes the chunks of abandoned uploads and of replaced large values.
//
// Each upload has a record in the shard of its key. The record is created before any chunk and is
// never recreated once deleted. A chunk is therefore garbage if and only if a linearizable read
// finds no record of its upload. Each shard's leader deletes the shard's expired records and looks
// up the records of the shard's chunks. Because the search starts from the chunks, it also finds
// one that arrived after its upload was aborted.
package sweeper

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/clock"
	"github.com/kvd-io/kvd/storage/layout"
)

// pageSize is the number of uploads that the Sweeper examines at a time in each shard. It bounds
// the size of a log entry and the cost of sweeping a cluster that has no garbage.
const pageSize = 256

// Shard is the part of fsm.Shard that the Sweeper reads.
type Shard interface {
	DueUploads(now int64, start []byte, limit int) (ids [][]byte, next []byte, err error)
	ChunkUploads(start []byte, limit int) (ids [][]byte, next []byte, err error)
}

// Cluster gives the Sweeper access to shards. Its methods must time out by themselves.
type Cluster interface {
	// Leading returns the shards that this node leads, by number.
	Leading() map[uint32]Shard
	Propose(ctx context.Context, shard uint32, op *kvdv1.SweepOp) error
	// FindReleased returns those of the given uploads whose chunks can be deleted, because a
	// linearizable read shows that the upload's shard no longer tracks it.
	FindReleased(ctx context.Context, uploads *kvdv1.UploadSet) (*kvdv1.UploadSet, error)
}

// Sweeper deletes unused chunks from the shards that a node leads. It is not safe for concurrent
// use.
type Sweeper struct {
	cluster Cluster
	clock   clock.Clock
	grace   time.Duration

	nextRecord, nextChunk map[uint32][]byte // where the next page starts, by shard
}

// New returns a Sweeper that keeps the chunks of a replaced value for at least the given grace
// period.
func New(cluster Cluster, c clock.Clock, grace time.Duration) *Sweeper {
	return &Sweeper{
		cluster: cluster, clock: c, grace: grace,
		nextRecord: map[uint32][]byte{}, nextChunk: map[uint32][]byte{},
	}
}

// Sweep deletes unused chunks. It examines the next page of uploads in every shard that this node
// leads, and continues for as long as it finds garbage and more pages remain. A failure in one
// shard does not stop the others.
func (s *Sweeper) Sweep(ctx context.Context) error {
	for {
		shards := s.cluster.Leading()
		moreRecords, recordErr := s.sweepRecords(ctx, shards)
		moreChunks, chunkErr := s.sweepChunks(ctx, shards)
		if err := errors.Join(recordErr, chunkErr); err != nil || !moreRecords && !moreChunks {
			return err
		}
	}
}

func (s *Sweeper) sweepRecords(ctx context.Context, shards map[uint32]Shard) (more bool, first error) {
	for _, n := range slices.Sorted(maps.Keys(shards)) {
		due, next, err := shards[n].DueUploads(s.clock.Now().UnixMilli(), s.nextRecord[n], pageSize)
		if err == nil && len(due) > 0 {
			err = s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Due: due, GraceMs: s.grace.Milliseconds()})
			more = more || next != nil
		}
		s.nextRecord[n], first = next, cmp.Or(first, err)
	}
	return more, first
}

func (s *Sweeper) sweepChunks(ctx context.Context, shards map[uint32]Shard) (more bool, first error) {
	holders := map[layout.ValueID][]uint32{} // the local shards that have chunks of each upload
	queries := map[uint32][][]byte{}         // upload IDs, by the shard that tracks them
	for _, n := range slices.Sorted(maps.Keys(shards)) {
		ids, next, err := shards[n].ChunkUploads(s.nextChunk[n], pageSize)
		s.nextChunk[n], first = next, cmp.Or(first, err)
		for _, raw := range ids {
			id := layout.ValueID(raw)
			if holders[id] == nil {
				queries[id.Shard()] = append(queries[id.Shard()], raw)
			}
			holders[id] = append(holders[id], n)
		}
	}
	garbage := map[uint32][][]byte{}
	for _, n := range slices.Sorted(maps.Keys(queries)) {
		released, err := s.cluster.FindReleased(ctx, &kvdv1.UploadSet{Shard: n, Ids: queries[n]})
		if err != nil {
			first = cmp.Or(first, err)
			continue
		}
		for _, id := range released.GetIds() {
			for _, holder := range holders[layout.ValueID(id)] {
				garbage[holder] = append(garbage[holder], id)
			}
		}
	}
	for _, n := range slices.Sorted(maps.Keys(garbage)) {
		first = cmp.Or(first, s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Released: garbage[n]}))
		more = more || s.nextChunk[n] != nil
	}
	return more, first
}
