package evictable

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/evictable/policy"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
	"github.com/kvd-io/kvd/storage/layout"
)

// One node, the evictor, chooses the values to evict from all shards of a namespace. A share of the limit for each
// shard would not do, because a single value can exceed it. The evictor works in rounds. In each, it asks every
// shard for its usage, its new records and a sample of the others, lets the policy choose, and has the shards remove
// the chosen versions. It stores nothing, and two evictors at once would at worst remove too much.

// minRecordLimit is the size of the records that a namespace keeps on disks that other data has filled.
const minRecordLimit = 4 << 20

// evictorShard returns the shard whose leader is a namespace's evictor.
func (s *node) evictorShard(ns *kvdv1.NamespaceInfo) uint32 {
	return 1 + ns.GetId()%s.cfg.Spec.GetShards()
}

// An evictor holds what the rounds of one namespace pass on to each other.
type evictor struct {
	turn chan struct{} // a semaphore that guards the other fields

	policy  *policy.Policy
	cursors []cursor // by shard; element 0 is unused
	owners  *ownerTable
	// reads have arrived, but wait for the round to tell the policy of the puts that preceded them. The policy would
	// otherwise date a read to the previous round, and consider its value older than all that were put since.
	reads []*kvdv1.KeyRead
}

func (e *evictor) takeReads() []*kvdv1.KeyRead {
	reads := e.reads
	e.reads = nil
	return reads
}

// A cursor holds the versions at which the next kvdv1.SampleRequest to a shard continues.
type cursor struct{ writtenAfter, sampleFrom uint64 }

func newEvictor(p *policy.Policy, shards uint32) *evictor {
	return &evictor{
		turn:    make(chan struct{}, 1),
		policy:  p,
		cursors: make([]cursor, shards+1),
		owners:  newOwnerTable(),
	}
}

// Report implements kvdv1.EvictableServer.
func (s *evictorService) Report(ctx context.Context, req *kvdv1.EvictorReport) (*kvdv1.EvictorResponse, error) {
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	if _, err := s.leading(s.evictorShard(ns)); err != nil {
		return nil, err
	}
	e := s.namespaces.get(ns)
	select {
	case e.turn <- struct{}{}:
		defer func() { <-e.turn }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	e.owners.setCapacity(req.GetNodeId(), req.GetCapacityBytes())
	e.owners.setWritten(req.GetNodeId(), req.GetHostWrittenBytes())
	e.reads = req.GetReads()
	again := req.GetOverLimit() || req.GetLastWrite() != 0 || req.GetRefusedBytes() > 0
	for start := time.Now(); again && time.Since(start) < interval; {
		again, err = s.runRound(ctx, e, ns, req)
		if err != nil {
			return nil, err
		}
	}
	e.policy.NoteReads(e.takeReads())
	if keys := e.policy.TakeRequestedAgain(); keys > 0 {
		s.cfg.Traffic.AddEvictedMisses(ns, keys)
	}
	return &kvdv1.EvictorResponse{
		CapacityLimitBytes: s.roomOf(e.owners).limit,
		WriteShareBytes:    e.owners.writeShare(req.GetNodeId()),
	}, nil
}

// runRound evicts some of a namespace's excess, and reports whether another round may have more to do.
func (s *evictorService) runRound(
	ctx context.Context, e *evictor, ns *kvdv1.NamespaceInfo, req *kvdv1.EvictorReport,
) (bool, error) {
	var total policy.Usage
	var recordBytes int64
	var written []policy.Record
	samples := make([][]policy.Record, len(e.cursors))
	responses := s.sampleShards(ctx, req.GetNamespaceId(), e.cursors)
	for shard, resp := range responses {
		if resp == nil {
			continue
		}
		e.owners.setUsage(uint32(shard), resp)
		e.reads = append(e.reads, resp.GetReads()...)
		total.Keys += resp.GetKeys()
		total.Bytes += resp.GetChargedBytes()
		recordBytes += resp.GetRecordBytes()
		samples[shard] = s.withTags(resp.GetSample())
		for _, r := range s.withTags(resp.GetWritten()) {
			written = append(written, r)
			e.cursors[shard].writtenAfter = r.GetVersion()
		}
	}
	sortWrites(written, req)
	storageLimit := s.storageLimit(ns, total.Bytes, recordBytes)
	excess := total.Bytes - storageLimit
	room := s.roomOf(e.owners).leaving(req.GetRefusedBytes())
	total.Limit = min(storageLimit, room.limit)
	// If only the caches are full, it does not help to evict a value that takes no room in them.
	total.Spared = func(r policy.Record) bool { return excess <= 0 && !namesAny(r.EvictableRecord, room.counted) }
	e.policy.BeginRound(total, written, e.takeReads())

	if excess > 0 {
		freed, err := s.removeAbsent(ctx, ns.GetId(), responses, room.absent, excess+storageLimit/policy.HeadroomShare)
		if freed > 0 || err != nil {
			return true, err
		}
	}
	victims := e.policy.Choose(slices.Concat(samples...))
	if total.Bytes <= total.Limit {
		return false, nil
	}
	for shard, sample := range samples {
		e.cursors[shard].sampleFrom = e.policy.NextSample(sample)
	}
	again := len(victims) > 0 || e.policy.IsSearching()
	return again, s.removeFromShards(ctx, req.GetNamespaceId(), victims)
}

// storageLimit returns the bytes that a namespace may hold however large the caches are, given its size and the
// part of that size that is records. The limit is the quota, unless the records would then take too much of the
// servers' disks. Like garbage, they may take only as much as is left, so that durable namespaces always have some.
func (s *evictorService) storageLimit(ns *kvdv1.NamespaceInfo, bytes, recordBytes int64) int64 {
	quota := limitOf(ns, unlimited)
	if recordBytes == 0 {
		return quota
	}
	recordRoom := max(s.cfg.Usage.Room(), minRecordLimit)
	bytesPerRecordByte := float64(bytes) / float64(recordBytes)
	if limit := float64(recordRoom) * bytesPerRecordByte; limit < float64(quota) {
		return int64(limit)
	}
	return quota
}

// sortWrites orders the records of different shards by time. Clocks differ, so a put that waits for the report
// comes last in any case. Any other may have been acknowledged an interval ago.
func sortWrites(written []policy.Record, report *kvdv1.EvictorReport) {
	timeOf := func(r policy.Record) int64 {
		if report.GetOverLimit() && r.Tag == layout.KeyTag(report.GetLastWrite()) {
			return math.MaxInt64
		}
		return r.GetWrittenUnixMs()
	}
	slices.SortStableFunc(written, func(a, b policy.Record) int { return cmp.Compare(timeOf(a), timeOf(b)) })
}

func (s *evictorService) withTags(records []*kvdv1.EvictableRecord) []policy.Record {
	tagged := make([]policy.Record, len(records))
	for i, r := range records {
		tagged[i] = policy.Record{EvictableRecord: r, Tag: s.tagOf(r.GetKey())}
	}
	return tagged
}

// sampleShards returns the responses by shard. One that does not answer counts as empty, so that an outage evicts
// nothing from the others.
func (s *evictorService) sampleShards(ctx context.Context, namespace uint32, cursors []cursor) []*kvdv1.SampleResponse {
	responses := make([]*kvdv1.SampleResponse, len(cursors))
	var calls sync.WaitGroup
	for shard := uint32(1); int(shard) < len(cursors); shard++ {
		req := &kvdv1.SampleRequest{
			NamespaceId:  namespace,
			Shard:        shard,
			WrittenAfter: cursors[shard].writtenAfter,
			SampleFrom:   cursors[shard].sampleFrom,
		}
		calls.Go(func() {
			responses[shard], _ = router.Call(ctx, s.cfg.Router, routeTo(shard),
				kvdv1.Evictable_Sample_FullMethodName, req, s.local.Sample)
		})
	}
	calls.Wait()
	return responses
}

func (s *evictorService) removeFromShards(ctx context.Context, namespace uint32, victims []policy.Record) error {
	byShard := map[uint32][]*kvdv1.EvictableRecord{}
	for _, r := range victims {
		byShard[r.Tag.Shard()] = append(byShard[r.Tag.Shard()], r.EvictableRecord)
	}
	var calls errgroup.Group
	for shard, records := range byShard {
		for batch := range slices.Chunk(records, sampleSize) {
			req := &kvdv1.RemoveRecordsRequest{NamespaceId: namespace, Shard: shard, Records: batch}
			calls.Go(func() error {
				_, err := router.Call(ctx, s.cfg.Router, routeTo(shard), kvdv1.Evictable_Remove_FullMethodName, req, s.local.Remove)
				return err
			})
		}
	}
	return calls.Wait()
}
