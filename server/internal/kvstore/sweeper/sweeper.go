// Package sweeper deletes the chunks that no value needs.
//
// A large value is stored as the chunks of a blob, which are spread over all shards. A reference
// lets another blob, the referrer, use those chunks too. The overview in fsm/blobs.go describes
// both. No transaction spans the shards, so the entry that deletes a value cannot delete its
// chunks. The sweeper finds them later.
//
// Each blob has a record in the shard of its key. The record is created before any of the
// blob's chunks and references, its state only advances, and it is never recreated once deleted.
// Therefore:
//
//  1. A reference has ended if and only if a linearizable read finds its referrer retired or
//     deleted. A retired blob is no longer a readable value, and never becomes one again.
//  2. A chunk is garbage if and only if a linearizable read finds no record of its blob. A stale
//     read would not do, because it could miss the record of a blob that has just begun.
//
// # Steps
//
// [Sweeper.Sweep] runs periodically on every node, and examines one page of each of the following
// in each shard that the node leads. It continues with further pages while it finds garbage.
//
//  1. sweepRecords starts the grace period of replaced values, and retires the blobs whose
//     deadlines have passed. A new leader skips this step for half a grace period, because clients
//     could not renew their deadlines while the shard had no leader. A value in pieces that nobody
//     reads may be retired sooner (unread.go).
//  2. sweepReferences asks the referrers' shards about their records, and drops the references that
//     have ended. The state machine deletes a retired record along with its last reference.
//  3. sweepChunks asks the blobs' shards about their records, and deletes the chunks that have
//     none.
//
// The sweeper persists nothing, so a new leader simply starts from the first page. If a shard does
// not answer, its blobs count as in use.
//
// # Example
//
// A writer stalls, its blob misses the deadline, and the record and the chunks are deleted. The
// writer then wakes up and stores another chunk. The chunk's shard accepts it, since it does not
// have the record. The writer's commit fails, and a later sweep finds the chunk and deletes it.
//
// This is why the search starts from the chunks and references. If the record's shard sent out
// deletions instead, it would miss whatever arrives afterwards.
package sweeper

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/storage/layout"
)

// pageSize is the number of blobs or references that the Sweeper examines at a time in each
// shard. It bounds the size of a log entry and the cost of sweeping a cluster that has no garbage.
const pageSize = 256

// Shard is the part of fsm.Shard that the Sweeper reads.
type Shard interface {
	ServedTerm() uint64
	Blob(id []byte) (*kvdv1.BlobRecord, error)
	DueBlobs(now int64, start []byte, limit int) (ids [][]byte, next []byte, err error)
	References(start []byte, limit int) (refs []*kvdv1.Reference, next []byte, err error)
	ChunkBlobs(start []byte, limit int) (ids [][]byte, next []byte, err error)
}

// Cluster gives the Sweeper access to shards. Its methods must time out by themselves.
type Cluster interface {
	// Leading returns the shards that this node leads, by number.
	Leading() map[uint32]Shard
	Propose(ctx context.Context, shard uint32, op *kvdv1.SweepOp) error
	// FindReleased returns those of the given blobs whose values can no longer be read or
	// committed, according to a linearizable read.
	FindReleased(ctx context.Context, blobs *kvdv1.BlobSet) (*kvdv1.ReleasedBlobs, error)
	// HasReader reports whether a client has lately said that it is reading a value in pieces.
	HasReader(id layout.ValueID) bool
	// IsShortOfRoom reports whether the replaced values in pieces may soon make writers wait.
	IsShortOfRoom() bool
}

// Sweeper deletes unused chunks from the shards that a node leads. It is not safe for concurrent
// use.
type Sweeper struct {
	cluster Cluster
	clock   clock.Clock
	grace   time.Duration

	terms map[uint32]term
	// unreadSince says when the Sweeper first found each replaced value that has no reader.
	unreadSince map[layout.ValueID]time.Time
	// These fields hold, by shard, the key at which the next page of each scan starts.
	nextRecord, nextReference, nextChunk map[uint32][]byte
}

// term records when the Sweeper first saw this node lead a shard in a Raft term.
type term struct {
	number uint64
	since  time.Time
}

// New returns a Sweeper that keeps the chunks of an overwritten or deleted value for the given grace
// period, unless the value has no reader and its room is needed.
func New(cluster Cluster, c clock.Clock, grace time.Duration) *Sweeper {
	return &Sweeper{
		cluster:       cluster,
		clock:         c,
		grace:         grace,
		terms:         map[uint32]term{},
		unreadSince:   map[layout.ValueID]time.Time{},
		nextRecord:    map[uint32][]byte{},
		nextReference: map[uint32][]byte{},
		nextChunk:     map[uint32][]byte{},
	}
}

// Sweep deletes unused chunks. It examines the next page of every shard that this node leads, and
// continues for as long as it finds garbage and more pages remain. A failure in one shard does not
// stop the others.
func (s *Sweeper) Sweep(ctx context.Context) error {
	s.forgetUnread()
	for {
		shards := s.cluster.Leading()
		moreRecords, recordErr := s.sweepRecords(ctx, shards)
		moreReferences, referenceErr := s.sweepReferences(ctx, shards)
		moreChunks, chunkErr := s.sweepChunks(ctx, shards)
		err := errors.Join(recordErr, referenceErr, chunkErr)
		if err != nil || (!moreRecords && !moreReferences && !moreChunks) {
			return err
		}
	}
}

// enforcesDeadlines reports whether this node has led shard n long enough to enforce the deadlines
// of open blobs and of overwritten or deleted values. Clients cannot extend those deadlines
// while the shard has no leader. A new leader therefore gives them half a grace period to do so, or
// it would delete chunks that are still being written or read.
func (s *Sweeper) enforcesDeadlines(n uint32, shard Shard) bool {
	now := s.clock.Now()
	if number := shard.ServedTerm(); s.terms[n].number != number {
		s.terms[n] = term{number, now}
	}
	return now.Sub(s.terms[n].since).Abs() >= s.grace/2
}

func (s *Sweeper) sweepRecords(ctx context.Context, shards map[uint32]Shard) (more bool, first error) {
	for _, n := range slices.Sorted(maps.Keys(shards)) {
		if !s.enforcesDeadlines(n, shards[n]) {
			continue
		}
		due, next, err := shards[n].DueBlobs(s.clock.Now().UnixMilli(), s.nextRecord[n], pageSize)
		if err == nil && len(due) > 0 {
			err = s.advance(ctx, n, shards[n], due)
			more = more || next != nil
		}
		s.nextRecord[n] = next
		first = cmp.Or(first, err)
	}
	return more, first
}

// advance moves the due blobs of shard n toward their deletion.
func (s *Sweeper) advance(ctx context.Context, n uint32, shard Shard, ids [][]byte) error {
	due, unread, err := s.separateUnread(shard, ids)
	if err == nil && len(unread) > 0 {
		// Each blob is listed twice: to start a grace period of zero, and to end it.
		err = s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Due: slices.Concat(unread, unread)})
	}
	if err != nil || len(due) == 0 {
		return err
	}
	// An overwritten or deleted value stays readable for GraceMs after the timestamp of this log
	// entry, which comes from this node's clock. That clock may lag behind those of other nodes.
	// Add the possible lag, so that the value is not deleted too soon.
	uncertainty := clock.Latest(s.clock).Sub(s.clock.Now())
	return s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Due: due, GraceMs: (s.grace + max(uncertainty, 0)).Milliseconds()})
}

func (s *Sweeper) sweepReferences(ctx context.Context, shards map[uint32]Shard) (more bool, first error) {
	pages := map[uint32][]*kvdv1.Reference{}
	var referrers [][]byte
	for _, n := range slices.Sorted(maps.Keys(shards)) {
		refs, next, err := shards[n].References(s.nextReference[n], pageSize)
		s.nextReference[n] = next
		first = cmp.Or(first, err)
		pages[n] = refs
		for _, ref := range refs {
			referrers = append(referrers, ref.GetReferrer())
		}
	}
	states, err := s.lookUp(ctx, referrers)
	first = cmp.Or(first, err)
	for _, n := range slices.Sorted(maps.Keys(pages)) {
		ended := slices.DeleteFunc(pages[n], func(ref *kvdv1.Reference) bool {
			return states[layout.ValueID(ref.GetReferrer())] == inUse
		})
		if len(ended) > 0 {
			first = cmp.Or(first, s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Ended: ended}))
			more = more || s.nextReference[n] != nil
		}
	}
	return more, first
}

func (s *Sweeper) sweepChunks(ctx context.Context, shards map[uint32]Shard) (more bool, first error) {
	pages := map[uint32][][]byte{}
	var owners [][]byte
	for _, n := range slices.Sorted(maps.Keys(shards)) {
		ids, next, err := shards[n].ChunkBlobs(s.nextChunk[n], pageSize)
		s.nextChunk[n] = next
		first = cmp.Or(first, err)
		pages[n] = ids
		owners = append(owners, ids...)
	}
	states, err := s.lookUp(ctx, owners)
	first = cmp.Or(first, err)
	for _, n := range slices.Sorted(maps.Keys(pages)) {
		garbage := slices.DeleteFunc(pages[n], func(id []byte) bool { return states[layout.ValueID(id)] != deleted })
		if len(garbage) > 0 {
			first = cmp.Or(first, s.cluster.Propose(ctx, n, &kvdv1.SweepOp{Released: garbage}))
			more = more || s.nextChunk[n] != nil
		}
	}
	return more, first
}

// state is what the Sweeper knows about a blob.
type state int

const (
	inUse state = iota // the blob is still needed, or its shard did not answer
	retired
	deleted
)

// lookUp returns the states of blobs, with one request per shard. The result is usable even with
// an error: the blobs of a shard that failed count as in use.
func (s *Sweeper) lookUp(ctx context.Context, ids [][]byte) (_ map[layout.ValueID]state, first error) {
	states := map[layout.ValueID]state{}
	queries := map[uint32][][]byte{}
	for _, raw := range ids {
		id := layout.ValueID(raw)
		if _, seen := states[id]; !seen {
			states[id] = inUse
			queries[id.Shard()] = append(queries[id.Shard()], raw)
		}
	}
	for _, n := range slices.Sorted(maps.Keys(queries)) {
		released, err := s.cluster.FindReleased(ctx, &kvdv1.BlobSet{Shard: n, Ids: queries[n]})
		if err != nil {
			first = cmp.Or(first, err)
			continue
		}
		for _, id := range released.GetRetired() {
			states[layout.ValueID(id)] = retired
		}
		for _, id := range released.GetDeleted() {
			states[layout.ValueID(id)] = deleted
		}
	}
	return states, first
}
