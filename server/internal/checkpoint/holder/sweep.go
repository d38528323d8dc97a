package holder

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/piece"
)

const (
	// reportPage limits the number of copies that Sweep lists in one report to a shard's leader.
	reportPage = 1024
	// crowdedFor is how long after its last chunk a writer may still be waiting for room.
	crowdedFor = time.Minute

	// minScrubRate is the rate of the background reads that verify checksums, in bytes per second. A
	// node with more than 5 TiB reads faster, so that a pass still takes about scrubInterval.
	minScrubRate  = 64 << 20
	scrubInterval = 24 * time.Hour
)

// Sweep reports all of the node's copies to the leaders of their shards, and deletes those that the
// leaders release. This is the only way in which a copy is deleted, whether its value was deleted,
// its blob was abandoned, repair has replaced it, or a delayed request has created it. Calls must
// not overlap.
func (s *Service) Sweep(ctx context.Context) (err error) {
	s.cfg.Store.Refresh(ctx)
	byShard := map[uint32][]piece.ID{}
	for _, f := range s.cfg.Store.Files() {
		byShard[f.Blob.Shard()] = append(byShard[f.Blob.Shard()], f.ID)
	}
	for _, shard := range slices.Sorted(maps.Keys(byShard)) {
		for page := range slices.Chunk(byShard[shard], reportPage) {
			err = cmp.Or(err, s.report(ctx, shard, page))
		}
	}
	return err
}

// IsCrowded reports whether writers are filling drives on which the copies already take more room than is left.
// Sweeps should then be frequent, so that writers soon get the room of deleted values.
func (s *Service) IsCrowded() bool {
	var used, available int64
	for _, d := range s.cfg.Store.Drives() {
		used += d.Bytes
		available += d.Available
	}
	return used > available && s.writes.within(crowdedFor)
}

func (s *Service) report(ctx context.Context, shard uint32, ids []piece.ID) error {
	req := &kvdv1.ReportCopiesRequest{NodeId: s.cfg.NodeID, Shard: shard}
	for _, id := range ids {
		reported := &kvdv1.ReportCopiesRequest_Copy{BlobId: id.Blob[:], FirstChunk: id.First, Id: id.Copy}
		req.Copies = append(req.Copies, reported)
	}
	resp, err := s.cfg.Directory.Report(ctx, req)
	for _, id := range ids {
		if slices.Contains(resp.GetReleased(), id.Copy) {
			s.close(id)
			err = cmp.Or(err, s.cfg.Store.Remove(ctx, id))
		}
	}
	return err
}

// RunScrubber verifies the checksums of all copies at a limited rate, once per day until ctx is
// done. The first pass begins immediately, because after a restart the node reports its sealed
// copies as intact without reading them.
func (s *Service) RunScrubber(ctx context.Context) {
	for {
		start := time.Now()
		rate := max(minScrubRate, s.cfg.Store.Bytes()/int64(scrubInterval/time.Second))
		pace := func(bytes int64) { syncutil.Sleep(ctx, time.Duration(bytes*int64(time.Second)/rate)) }
		// The results are ignored, because the store logs each copy that it cannot read, and repair
		// replaces the damaged ones.
		_, _ = s.cfg.Store.Scrub(ctx, pace)
		if ctx.Err() != nil || !syncutil.Sleep(ctx, scrubInterval-time.Since(start)) {
			return
		}
	}
}
