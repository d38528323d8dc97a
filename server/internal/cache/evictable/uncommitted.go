package evictable

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/storage/layout"
)

// An owner does not see the commit of a value. It therefore remembers each new chunk, and asks the key's leader
// about it every interval. Once the record names the chunk, releasing it is up to the leader. If that has not
// happened by the value's deadline, the owner drops it.

// chunkOverhead approximates the memory that an uncommitted chunk takes, besides its key.
const chunkOverhead = 256

// uncommittedValues holds the chunks of one namespace that this node has not yet seen in a record. It is safe
// for concurrent use.
type uncommittedValues struct {
	maxBytes int

	mu       sync.Mutex
	values   map[layout.ValueID]*uncommittedValue
	bytes    int   // of memory
	reserved int64 // the sum of the values' reservations
}

type uncommittedValue struct {
	// chunks says of each chunk whether it is in the tiers yet.
	chunks   map[layout.EvictableChunk]bool
	deadline time.Time
	// These are the bytes of the value that this node has promised to take, has begun to store, and has stored.
	promised, received, stored int64
}

// reservation returns the room that the value has been promised, but does not yet take up in the tiers.
func (v *uncommittedValue) reservation() int64 { return v.promised - v.stored }

func newUncommittedValues(maxBytes int) *uncommittedValues {
	return &uncommittedValues{maxBytes: maxBytes, values: map[layout.ValueID]*uncommittedValue{}}
}

func (u *uncommittedValues) full() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bytes >= u.maxBytes
}

// reserve adds a chunk that is about to be stored, and reserves room for at least valueSize bytes of its value. A
// node that took the first chunks of a value and refused the last would waste its room on them. reserve returns the
// bytes that the value needs on this node, and fails if the tiers' room, less all other reservations, is too small.
// The caller must follow a success with noteStored or remove.
func (u *uncommittedValues) reserve(
	c layout.EvictableChunk, valueSize int64, room func() int64,
) (needed int64, ok bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	v := u.values[c.Value]
	if v == nil {
		v = &uncommittedValue{chunks: map[layout.EvictableChunk]bool{}}
	}
	needed = max(v.promised, v.received+int64(c.Size), valueSize)
	more := needed - v.promised
	if more > 0 && u.reserved+more > room() {
		return needed, false
	}
	u.values[c.Value] = v
	u.reserved += more
	u.bytes += len(c.Key) + chunkOverhead
	v.promised = needed
	v.received += int64(c.Size)
	v.chunks[c] = false
	return needed, true
}

// noteStored records that a chunk is in the tiers, and sets the deadline of its value.
func (u *uncommittedValues) noteStored(c layout.EvictableChunk, deadline time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	v := u.values[c.Value] // Nobody else removes the chunk, because nobody else knows its nonce yet.
	v.chunks[c] = true
	v.stored += int64(c.Size)
	v.deadline = deadline
	u.reserved -= int64(c.Size)
}

func (u *uncommittedValues) setDeadline(id layout.ValueID, deadline time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if v := u.values[id]; v != nil {
		v.deadline = deadline
	}
}

// expired reports whether a value's deadline had passed at the given time.
func (u *uncommittedValues) expired(id layout.ValueID, at time.Time) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	v := u.values[id]
	return v != nil && v.deadline.Before(at)
}

func (u *uncommittedValues) remove(c layout.EvictableChunk) {
	u.mu.Lock()
	defer u.mu.Unlock()
	v := u.values[c.Value]
	if v == nil {
		return
	}
	if _, ok := v.chunks[c]; ok {
		delete(v.chunks, c)
		u.bytes -= len(c.Key) + chunkOverhead
	}
	if len(v.chunks) == 0 {
		delete(u.values, c.Value)
		u.reserved -= v.reservation()
	}
}

// chunks returns the chunks that are in the tiers, grouped by value, and the chunks that are still
// being stored.
func (u *uncommittedValues) chunks() (stored, storing []layout.EvictableChunk) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, v := range u.values {
		for c, isStored := range v.chunks {
			if isStored {
				stored = append(stored, c)
			} else {
				storing = append(storing, c)
			}
		}
	}
	return stored, storing
}

// sweep forgets the chunks that have been committed, and drops those that have expired.
func (s *ownerService) sweep(ctx context.Context, ns *kvdv1.NamespaceInfo) {
	byShard := map[uint32][]layout.EvictableChunk{}
	stored, _ := s.namespaces.get(ns).uncommitted.chunks()
	for _, c := range stored {
		shard := s.cfg.Shards.ShardOf([]byte(c.Key))
		byShard[shard] = append(byShard[shard], c)
	}
	var shards errgroup.Group
	for shard, chunks := range byShard {
		shards.Go(func() error { return s.sweepShard(ctx, ns, shard, chunks) })
	}
	if err := shards.Wait(); err != nil && ctx.Err() == nil {
		s.cfg.Logger.Info("failed to look for uncommitted chunks; will retry", "namespace", ns.GetName(), "err", err)
	}
}

func (s *ownerService) sweepShard(
	ctx context.Context, ns *kvdv1.NamespaceInfo, shard uint32, chunks []layout.EvictableChunk,
) error {
	uncommitted := s.namespaces.get(ns).uncommitted
	for batch := range slices.Chunk(chunks, maxChunkSet) {
		asked := time.Now() // A commit may follow the leader's read, however late the answer arrives.
		resp, err := router.Call(ctx, s.cfg.Router, routeTo(shard),
			kvdv1.Evictable_FindCommitted_FullMethodName, newChunkSet(ns.GetId(), batch...), s.local.FindCommitted)
		if err != nil {
			return err
		}
		if len(resp.GetSelected()) != len(batch) {
			return fmt.Errorf("shard %d has answered for %d of %d chunks", shard, len(resp.GetSelected()), len(batch))
		}
		for i, c := range batch {
			if committed := resp.GetSelected()[i]; committed {
				uncommitted.remove(c)
			} else if uncommitted.expired(c.Value, asked) {
				s.drop(ns, c)
			}
		}
	}
	return nil
}

// FindCommitted implements kvdv1.EvictableServer.
func (s *leaderService) FindCommitted(ctx context.Context, req *kvdv1.ChunkSet) (*kvdv1.ChunkSelection, error) {
	chunks := req.GetChunks()
	if len(chunks) == 0 {
		return &kvdv1.ChunkSelection{}, nil
	}
	r, err := s.cfg.Shards.Barrier(ctx, s.cfg.Shards.ShardOf(chunks[0].GetKey()))
	if err != nil {
		return nil, err
	}
	resp := &kvdv1.ChunkSelection{}
	var m layout.Manifest
	for i, c := range chunks {
		if i == 0 || !bytes.Equal(c.GetKey(), chunks[i-1].GetKey()) {
			if m, _, err = readManifest(r, req.GetNamespaceId(), c.GetKey()); err != nil {
				return nil, err
			}
		}
		resp.Selected = append(resp.Selected, m.Names(decodeChunk(c)))
	}
	return resp, nil
}
