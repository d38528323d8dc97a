package evictable

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/server/internal/shared/traffic"
)

// This file holds what a shard's leader does for the evictor.

const (
	// sampleSize is the number of records in a shard's sample, and the most that one log entry removes.
	sampleSize = 128
	// maxWrittenBytes limits the size of the new records in a response.
	maxWrittenBytes = 1 << 20
)

// A scanFunc is fsm.Shard.ScanEvictable for one namespace.
type scanFunc func(from uint64, f func(*kvdv1.EvictableRecord) bool) error

// wholeVersions is like calling scan, but once f has returned false, it still gets the remaining records of that
// version. The records of a batch share a version, and the evictor's cursors are versions, so a list that ended
// within a batch would either skip its other records or never get past its first ones.
func (scan scanFunc) wholeVersions(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
	last := uint64(math.MaxUint64)
	return scan(from, func(r *kvdv1.EvictableRecord) bool {
		if r.GetVersion() > last {
			return false
		}
		if !f(r) {
			last = r.GetVersion()
		}
		return true
	})
}

// fromOldest returns a scan that never begins below the version in oldest, and that keeps oldest at the version of
// the shard's first record. Evictions mostly remove the first records, and the engine must step over each deleted
// one until it compacts them. New records have higher versions than all others, so the scan misses none.
func (scan scanFunc) fromOldest(oldest *atomic.Uint64) scanFunc {
	return func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		start := oldest.Load()
		if from > start {
			return scan(from, f)
		}
		isFirst := true
		return scan(start, func(r *kvdv1.EvictableRecord) bool {
			if isFirst {
				oldest.Store(r.GetVersion())
				isFirst = false
			}
			return f(r)
		})
	}
}

// Sample implements kvdv1.EvictableServer.
func (s *leaderService) Sample(ctx context.Context, req *kvdv1.SampleRequest) (*kvdv1.SampleResponse, error) {
	r, err := s.leading(req.GetShard())
	if err != nil {
		return nil, err
	}
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	var scan scanFunc = func(from uint64, f func(*kvdv1.EvictableRecord) bool) error {
		return r.ScanEvictable(req.GetNamespaceId(), from, f)
	}
	scan = scan.fromOldest(&s.oldest.get(ns)[r.Number])
	u := r.Usage(req.GetNamespaceId())
	resp := &kvdv1.SampleResponse{Keys: u.Keys, ChargedBytes: u.Bytes, RecordBytes: u.Bytes - u.EvictableBytes}
	resp.OwnedBytes = r.OwnedBytes(req.GetNamespaceId())
	// The new records are read last. One that was only in the sample would look as if it had never been used.
	resp.Sample, err = readSample(scan, req.GetSampleFrom())
	if err == nil {
		resp.Written, err = readNewest(scan, req.GetWrittenAfter(), r.AppliedIndex())
	}
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	resp.Reads = s.reports.takeReads(ns)
	return resp, nil
}

// readSample returns about sampleSize records from a version on, continuing with the oldest after the newest.
func readSample(scan scanFunc, from uint64) (sample []*kvdv1.EvictableRecord, err error) {
	add := func(r *kvdv1.EvictableRecord) bool {
		sample = append(sample, r)
		return len(sample) < sampleSize
	}
	if err := scan.wholeVersions(from, add); err != nil || len(sample) >= sampleSize {
		return sample, err
	}
	err = scan.wholeVersions(0, func(r *kvdv1.EvictableRecord) bool { return r.GetVersion() < from && add(r) })
	return sample, err
}

// readNewest returns the records after a version. If there are too many, as for a new evictor, it bisects the versions
// up to the applied index for a start from which some are left, but not too many.
func readNewest(scan scanFunc, after, applied uint64) ([]*kvdv1.EvictableRecord, error) {
	low, high := after, applied
	for start := after; ; start = (low + high) / 2 {
		var page []*kvdv1.EvictableRecord
		size := 0
		err := scan.wholeVersions(start+1, func(r *kvdv1.EvictableRecord) bool {
			page = append(page, r)
			size += proto.Size(r)
			return size <= maxWrittenBytes
		})
		switch {
		case err != nil || high <= low+1:
			return page, err
		case size > maxWrittenBytes:
			low = start
		case len(page) == 0 && start > after:
			high = start
		default:
			return page, nil
		}
	}
}

// ListOwned implements kvdv1.EvictableServer.
func (s *leaderService) ListOwned(_ context.Context, req *kvdv1.ListOwnedRequest) (*kvdv1.ListOwnedResponse, error) {
	r, err := s.leading(req.GetShard())
	if err != nil {
		return nil, err
	}
	keys := map[string]bool{} // A very large value can have several of the owners.
	add := func(key []byte) bool {
		if len(keys) == sampleSize {
			return false
		}
		keys[string(key)] = true
		return true
	}
	for _, owner := range req.GetOwners() {
		if err := r.ScanOwned(req.GetNamespaceId(), owner, nil, add); err != nil {
			return nil, rpcerr.FromEngine(err)
		}
	}
	resp := &kvdv1.ListOwnedResponse{}
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		rec, err := r.EvictableRecord(req.GetNamespaceId(), []byte(key))
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		// The key may have been put again since the scan, on another node.
		if namesAny(rec, req.GetOwners()) {
			resp.Records = append(resp.Records, rec)
		}
	}
	return resp, nil
}

// Remove implements kvdv1.EvictableServer.
func (s *leaderService) Remove(
	ctx context.Context, req *kvdv1.RemoveRecordsRequest,
) (*kvdv1.RemoveRecordsResponse, error) {
	r, err := s.leading(req.GetShard())
	if err != nil {
		return nil, err
	}
	ns, err := s.lookUp(ctx, req.GetNamespaceId())
	if err != nil {
		return nil, err
	}
	evictions, err := countStored(r, ns.GetId(), req.GetRecords())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	if err := s.remove(ctx, r, ns.GetId(), req.GetRecords()...); err != nil {
		return nil, err
	}
	s.cfg.Traffic.AddCacheCounts(ns, traffic.CacheCounts{Evictions: evictions})
	return &kvdv1.RemoveRecordsResponse{}, nil
}

// countStored returns how many of the records the shard still has. The evictor may name others, which were
// deleted, replaced or lost after it had learned of them.
func countStored(r *replica.Replica, namespace uint32, records []*kvdv1.EvictableRecord) (count uint64, err error) {
	for _, wanted := range records {
		current, err := r.EvictableRecord(namespace, wanted.GetKey())
		if err != nil {
			return 0, err
		}
		if current.GetVersion() == wanted.GetVersion() {
			count++
		}
	}
	return count, nil
}

// remove deletes the keys that still have the records' versions.
func (s *leaderService) remove(
	ctx context.Context, r *replica.Replica, namespace uint32, records ...*kvdv1.EvictableRecord,
) error {
	defer s.changed.Notify()
	op := &kvdv1.ExpireOp{Evict: true}
	for _, rec := range records {
		op.Keys = append(op.Keys, &kvdv1.ExpireOp_Key{NamespaceId: namespace, Key: rec.GetKey(), Version: rec.GetVersion()})
	}
	return s.cfg.Shards.Remove(ctx, r, op)
}
