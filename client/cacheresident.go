package client

import (
	"context"
	"slices"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// syncReadBytes limits the bytes per batch when READs complete immediately, as with shared memory,
// so that the data is still in the CPU's cache when it is validated.
const syncReadBytes = 64 << 10

// residentReader reads chunks from a node's memory. Chunks are immutable and are stored with their
// full keys, so an outdated address can only cause a miss, and no control record is needed.
//
// Chunk locations are not cached, because a training epoch reads each sample only once.
type residentReader struct {
	*session.Chain
	count *counters
	seed  uint64
}

// readResident looks up the requested chunks in the node's in-memory index and reads those that it
// finds with one-sided READs.
func (c *Client) readResident(ctx context.Context, s *session.Session, table *kvdv1.IndexTable, reads []*chunkRead) {
	if table.GetBuckets() == 0 {
		return
	}
	rr := residentReader{s.NewChain(), &c.count, c.cluster.Namespace().Seed}
	defer rr.Release()
	for found := rr.locate(ctx, session.DecodeTable(table), reads); len(found) > 0 && !rr.Failed(); {
		found = found[rr.read(ctx, found):]
	}
}

// locate looks up all the chunks in the index together, and returns the reads for which it found a
// slot with a matching fingerprint.
func (rr residentReader) locate(ctx context.Context, t layout.Table, reads []*chunkRead) []*chunkRead {
	if rr.Readable(ctx, t.Place) < t.Size() {
		return nil
	}
	found, walking := make([]*chunkRead, 0, len(reads)), slices.Clone(reads)
	for _, r := range reads {
		r.bucket = r.hash.HomeBucket(t.Buckets)
	}
	for depth := 0; len(walking) > 0 && depth < maxWalk; depth++ {
		for _, r := range walking {
			r.raw = rr.Add(layout.Place{Region: t.Place.Region, Offset: t.Offset(r.bucket)}, layout.BucketSize)
		}
		rr.count.bucketReads.Add(uint64(len(walking)))
		if !rr.run(ctx) {
			return nil
		}
		next := walking[:0]
		for _, r := range walking {
			var f chainWalk
			f.add(layout.DecodeBucket(r.raw, t.ID, r.bucket), t, r.hash.Fingerprint())
			switch r.place = f.candidates[0].Place(); {
			case f.torn: // treat an invalid bucket as a miss; the index may have moved
			case f.n > 0 && rr.Readable(ctx, r.place) >= uint64(r.objectSize()):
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

// direct reports whether the chunk is read straight into dst. That requires dst to hold the whole
// chunk, because the checksum cannot be verified otherwise.
func (r *chunkRead) direct() bool {
	return len(r.dst) >= session.MinDirectRead && len(r.dst) == r.size()
}

// read reads and validates as many of the chunks as fit in one batch, and returns their number.
func (rr residentReader) read(ctx context.Context, reads []*chunkRead) (n int) {
	const headSize = layout.HeaderSize + len(layout.CacheKey{})
	s := rr.Session
	rr.ResetScratch()
	for ; n < len(reads) && (!s.Sync || rr.Bytes() < syncReadBytes); n++ {
		if r := reads[n]; r.direct() {
			r.raw = rr.Add(r.place, headSize)
			rr.AddInto(layout.Place{Region: r.place.Region, Offset: r.place.Offset + uint64(headSize)}, r.dst, true)
		} else {
			r.raw = rr.Add(r.place, r.objectSize())
		}
	}
	rr.count.objectReads.Add(uint64(n))
	if !rr.run(ctx) {
		return n
	}
	for _, r := range reads[:n] {
		head, value := r.raw[:headSize], r.raw[headSize:]
		if r.direct() {
			value = r.dst
		}
		if h, _ := layout.PeekHeader(head); h.State != layout.StateLive || string(head[layout.HeaderSize:]) != string(r.key[:]) ||
			!layout.VerifyObject(head, value, rr.seed, r.place) {
			continue
		}
		if !r.direct() {
			copy(r.dst, value[r.skip:])
		}
		r.tier, r.err = kvdv1.Tier_TIER_MEMORY, nil
		rr.count.chunks.oneSided.Add(1)
		s.NoteRead(r.hash.Tag(layout.LocalShard), len(value))
	}
	return n
}

// run executes the pending READs and reports whether they succeeded.
func (rr residentReader) run(ctx context.Context) bool {
	rr.Post()
	// Extend the timeout, because other batches of the same call may be queued ahead of this one.
	return rr.Wait(ctx, layout.MaxFetchBytes)
}
