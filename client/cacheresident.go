package client

import (
	"context"
	"slices"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

// syncReadBytes limits a batch of READs on a synchronous connection, so that the data is still in the
// CPU's cache when it is validated.
const syncReadBytes = 64 << 10

// residentReader reads chunks from a node's memory. A chunk is immutable and its object holds its
// full key, so the read needs no control record: an outdated address only causes a miss.
//
// Locations are not cached. An epoch reads each sample once, and a bucket READ costs the same for
// any number of keys.
type residentReader struct {
	s      *session
	batch  rdma.Batch
	buf    []byte
	failed bool // the batch may still be in flight
}

var residentReaders = sync.Pool{New: func() any { return new(residentReader) }}

// readResident completes the reads whose chunks it finds in the given chunk index.
func (s *session) readResident(ctx context.Context, table *kvdv1.IndexTable, reads []*chunkRead) {
	if table.GetBuckets() == 0 {
		return
	}
	rr := residentReaders.Get().(*residentReader)
	rr.s = s
	for found := rr.locate(ctx, decodeTable(table), reads); len(found) > 0 && !rr.failed; {
		found = found[rr.read(ctx, found):]
	}
	if rr.s = nil; !rr.failed {
		residentReaders.Put(rr)
	}
}

// locate walks the bucket chains of all reads together and returns those that have a candidate.
func (rr *residentReader) locate(ctx context.Context, t layout.Table, reads []*chunkRead) []*chunkRead {
	if !rr.readable(ctx, t.Place, t.Size()) {
		return nil
	}
	found, walking := make([]*chunkRead, 0, len(reads)), slices.Clone(reads)
	for _, r := range reads {
		r.bucket = r.hash.HomeBucket(t.Buckets)
	}
	for depth := 0; len(walking) > 0 && depth < maxWalk; depth++ {
		rr.begin(len(walking) * layout.BucketSize)
		for _, r := range walking {
			rr.add(layout.Place{Region: t.Place.Region, Offset: t.Offset(r.bucket)}, layout.BucketSize)
		}
		rr.s.c.count.bucketReads.Add(uint64(len(walking)))
		if !rr.post(ctx) {
			return nil
		}
		next := walking[:0]
		for i, r := range walking {
			var f chainWalk
			f.add(layout.DecodeBucket(rr.batch.Reads[i].Dst, t.ID, r.bucket), t, r.hash.Fingerprint())
			switch r.place = f.candidates[0].Place(); {
			case f.torn: // possibly the reused memory of an outdated table
			case f.n > 0 && rr.readable(ctx, r.place, uint64(r.objectSize())):
				found = append(found, r)
			case !f.ended:
				r.bucket, next = f.next, append(next, r)
			}
		}
		walking = next
	}
	return found
}

func (r *chunkRead) objectSize() int { return layout.ObjectSize(len(r.key), r.size()) }

// read reads and validates the objects of the first n reads.
func (rr *residentReader) read(ctx context.Context, reads []*chunkRead) (n int) {
	s, size := rr.s, 0
	for ; n < len(reads) && (!s.sync || size < syncReadBytes); n++ {
		size += reads[n].objectSize() + layout.Unit
	}
	rr.begin(size)
	for _, r := range reads[:n] {
		rr.add(r.place, r.objectSize())
	}
	s.c.count.objectReads.Add(uint64(n))
	if !rr.post(ctx) {
		return n
	}
	for i, r := range reads[:n] {
		o, verdict := layout.DecodeObject(rr.batch.Reads[i].Dst, s.c.cluster().seed, r.place)
		if verdict == layout.Valid && o.State == layout.StateLive &&
			string(o.Key) == string(r.key[:]) && len(o.Value) == r.size() {
			copy(r.dst, o.Value[r.skip:])
			r.tier, r.err = kvdv1.Tier_TIER_MEMORY, nil
			s.c.count.chunks.oneSided.Add(1)
			s.reads.add(r.hash.Tag(layout.LocalShard), len(o.Value))
		}
	}
	return n
}

// readable reports whether the session can read the given bytes, after loading their region if it is
// unknown.
func (rr *residentReader) readable(ctx context.Context, at layout.Place, size uint64) bool {
	s := rr.s
	if s.bytesAt(at.Region, 0) == 0 && !s.regionUnavailable(at.Region) {
		s.c.loadRegion(ctx, s, at.Region)
	}
	return s.bytesAt(at.Region, at.Offset) >= size
}

// begin starts a batch of READs that need size bytes, including alignment.
func (rr *residentReader) begin(size int) {
	rr.batch.Reset()
	rr.batch.Reads, rr.buf = rr.batch.Reads[:0], slices.Grow(rr.buf[:0], size)
}

func (rr *residentReader) add(at layout.Place, size int) {
	start := (len(rr.buf) + layout.Unit - 1) &^ (layout.Unit - 1)
	rr.buf = rr.buf[:start+size]
	rr.batch.Reads = append(rr.batch.Reads, rdma.Read{Region: rdma.RegionID(at.Region), Offset: at.Offset, Dst: rr.buf[start:]})
}

// post executes the batch and reports whether it succeeded.
func (rr *residentReader) post(ctx context.Context) bool {
	s, size := rr.s, len(rr.buf)
	s.conn.Post(&rr.batch)
	// Allow for the other batches of the same call, which may be ahead on the connection.
	if !rr.batch.Wait(ctx, timeoutFor(size+layout.MaxFetchBytes)) {
		rr.failed = true
		s.c.tasks.Go(func() { s.drainAbandonedBatch(&rr.batch, size) })
	} else if err := rr.batch.Err(); err != nil {
		rr.failed = true
		s.readFailed(err)
	}
	return !rr.failed
}
