package session

import (
	"context"
	"fmt"

	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/storage/layout"
)

// RefreshTable fetches the address of the shard's index table from the session's node.
func (s *Session) RefreshTable(ctx context.Context, sh *Shard) {
	select {
	case <-ctx.Done():
	case <-s.RefreshTableAsync(sh):
	}
}

// RefreshTableAsync is like RefreshTable but does not wait.
func (s *Session) RefreshTableAsync(sh *Shard) <-chan singleflight.Result {
	return s.once(fmt.Sprint("table ", sh.ID), func(ctx context.Context) error {
		return s.FetchRoutes(ctx, []uint32{sh.ID})
	})
}

// LoadRegion makes a memory region readable in a session that has a connection.
func (s *Session) LoadRegion(ctx context.Context, region uint32) {
	select {
	case <-ctx.Done():
	case <-s.loadRegionAsync(region):
	}
}

// loadRegionAsync is like LoadRegion but does not wait.
func (s *Session) loadRegionAsync(region uint32) <-chan singleflight.Result {
	return s.once(fmt.Sprint("region ", region), func(ctx context.Context) error {
		return s.regions.load(ctx, region)
	})
}

// PrefetchRegion starts fetching the descriptor of the memory region that contains the given
// address. It does nothing if the region is already known or was recently unavailable.
func (s *Session) PrefetchRegion(at layout.Place) {
	if s.BytesAt(at.Region, at.Offset) == 0 && !s.RegionUnavailable(at.Region) {
		s.loadRegionAsync(at.Region)
	}
}

// once runs f in the background unless a call with the same key is in flight.
func (s *Session) once(key string, f func(ctx context.Context) error) <-chan singleflight.Result {
	return s.inflight.DoChan(key, func() (any, error) {
		result := make(chan error, 1)
		if !s.c.tasks.Go(func() {
			ctx, cancel := context.WithTimeout(s.c.ctx, refreshTimeout)
			defer cancel()
			result <- f(ctx)
		}) {
			return nil, kvd.ErrClosed
		}
		return nil, <-result
	})
}
