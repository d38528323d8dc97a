package session

import (
	"context"
	"fmt"
	"math/bits"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma"
)

const (
	// minRegionGroup and maxRegionGroup bound the number of descriptors fetched at a time. Both are
	// powers of two.
	minRegionGroup = 16
	maxRegionGroup = 256
	// regionRetryInterval rate-limits requests for a region that the node omitted from a response.
	regionRetryInterval = 200 * time.Millisecond
)

// A regionSet holds the memory regions that one connection can read. It fetches their descriptors
// on first use, so that connecting costs the same at any arena size. It fetches them in groups,
// because a client that reads at random would otherwise pay an RPC for nearly every read.
type regionSet struct {
	conn rdma.Conn
	// describe asks the node for the given regions, or for all of them if ids is empty. The node
	// waits briefly if it is still registering the first.
	describe func(ctx context.Context, ids []uint32) ([]*kvdv1.Region, error)
	now      func() int64 // monotonic nanoseconds

	loading chan struct{}            // capacity 1; held while loading, and serializes lengths.Add
	lengths rdma.RegionTable[uint64] // in bytes
	missing sync.Map                 // region ID to the last time that the node omitted it
}

func newRegionSet(
	c rdma.Conn, describe func(context.Context, []uint32) ([]*kvdv1.Region, error), now func() int64,
) *regionSet {
	return &regionSet{conn: c, describe: describe, now: now, loading: make(chan struct{}, 1)}
}

// regionGroup returns the range of IDs that are fetched together with id. Groups double in size up
// to maxRegionGroup, which keeps the first one cheap and the number of groups small.
func regionGroup(id uint32) (first, count uint32) {
	if id < minRegionGroup {
		return 0, minRegionGroup
	}
	count = min(uint32(1)<<(bits.Len32(id)-1), maxRegionGroup)
	return id / count * count, count
}

// length returns the size of a region in bytes, or zero if it is not loaded.
func (r *regionSet) length(id uint32) uint64 {
	if n := r.lengths.Get(rdma.RegionID(id)); n != nil {
		return *n
	}
	return 0
}

// load makes a region readable, along with the rest of its group. It succeeds without the region
// if the node omits it; see regionSet.unavailable.
func (r *regionSet) load(ctx context.Context, id uint32) error {
	select {
	case r.loading <- struct{}{}:
		defer func() { <-r.loading }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if r.length(id) > 0 {
		return nil // loaded with another region of the group
	}
	regions, err := r.describe(ctx, r.unknownInGroup(id))
	if err != nil {
		return err
	}
	for _, region := range regions {
		switch {
		case region.GetId() == id:
			if err := r.add(region); err != nil {
				return fmt.Errorf("add memory region %d: %w", id, err)
			}
		case ctx.Err() == nil:
			_ = r.add(region) // a read that needs this region will report the error
		}
	}
	if r.length(id) == 0 {
		r.missing.Store(id, r.now())
	} else {
		r.missing.Delete(id)
	}
	return nil
}

// unknownInGroup returns id, followed by the other regions of its group that are not loaded.
func (r *regionSet) unknownInGroup(id uint32) []uint32 {
	first, count := regionGroup(id)
	ids := []uint32{id}
	for i := range count {
		if other := first + i; other != id && r.length(other) == 0 {
			ids = append(ids, other)
		}
	}
	return ids
}

func (r *regionSet) add(region *kvdv1.Region) error {
	id := rdma.RegionID(region.GetId())
	if err := r.conn.AddRegion(id, region.GetLength(), region.GetAttr()); err != nil {
		return err
	}
	return r.lengths.Add(id, region.GetLength())
}

// unavailable reports whether the node recently omitted the region from a response, which happens
// if the region's registration has stalled or failed.
func (r *regionSet) unavailable(id uint32) bool {
	at, ok := r.missing.Load(id)
	return ok && r.length(id) == 0 && r.now()-at.(int64) < int64(regionRetryInterval)
}

// anyReleased reports whether the node has deregistered a region of the set.
func (r *regionSet) anyReleased(ctx context.Context) bool {
	released := map[uint32]bool{}
	for id := range r.lengths.All {
		released[uint32(id)] = true
	}
	regions, err := r.describe(ctx, nil)
	if err != nil {
		return false
	}
	for _, region := range regions {
		delete(released, region.GetId())
	}
	return len(released) > 0
}

// describeRegions implements regionSet.describe for a transport.
func (s *Session) describeRegions(ctx context.Context, transport string, ids []uint32) ([]*kvdv1.Region, error) {
	resp, err := s.remote.Access.Regions(ctx, &kvdv1.RegionsRequest{SessionId: s.id, Transport: transport, Regions: ids})
	if err != nil {
		return nil, conn.FromRPC(s.remote.Addr, err)
	}
	return resp.GetRegions(), nil
}

// RegionUnavailable reports whether the node recently failed to describe the memory region, so that
// asking again is futile.
func (s *Session) RegionUnavailable(region uint32) bool {
	return s.regions == nil || s.regions.unavailable(region)
}

// BytesAt returns the number of bytes from offset to the end of the region, or zero if the region
// is not loaded; see LoadRegion.
func (s *Session) BytesAt(region uint32, offset uint64) uint64 {
	if s.regions == nil {
		return 0
	}
	length := s.regions.length(region)
	return length - min(offset, length)
}
