package read

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxCandidates covers the worst case, in which every slot of an index bucket matches the key's
	// fingerprint.
	maxCandidates = layout.SlotsPerBucket
	// maxWalk limits the number of buckets followed in one chain.
	maxWalk = 256
	// defaultQueryResponse is the initial buffer size for the response to a server-side lookup.
	// Larger objects are read through the index buckets, which give their size.
	defaultQueryResponse = 16 << 10
)

// chainWalk is the state of a walk along a key's bucket chain.
type chainWalk struct {
	candidates [maxCandidates]layout.Slot // matching slots in the latest bucket
	n          int
	next       uint32 // next bucket to read
	ended      bool   // the end of the chain was reached
	walked     int    // buckets read
	torn       bool   // a bucket failed validation
	incomplete bool   // a bucket may not list all of its keys
}

// absence returns reasonNone if the index buckets read so far are enough to prove that a key is
// absent, and otherwise the reason why they are not.
func (f *chainWalk) absence() reason {
	switch {
	case f.torn:
		return reasonTornBucket
	case f.incomplete:
		return reasonIncomplete
	}
	return reasonNone
}

// walk reads index buckets until it finds slots that match the key's fingerprint or reaches the end
// of the bucket chain. Calling it again resumes the walk.
func (r *readCall) walk(s *session.Session, t layout.Table, f *chainWalk) reason {
	if f.walked == 0 {
		f.next = r.g.hash.HomeBucket(t.Buckets)
	}
	fp := r.g.hash.Fingerprint()
	for f.n = 0; f.n == 0 && !f.ended; f.walked++ {
		if f.walked == maxWalk {
			return reasonTornBucket // no valid chain is this long
		}
		at := layout.Place{Region: t.Place.Region, Offset: t.Offset(f.next)}
		if r.readable(s, at) < layout.BucketSize {
			return whyUnreadable(s, at.Region)
		}
		line := r.g.bucket[:]
		r.count.bucketReads.Add(1)
		if why := r.g.readOne(r.ctx, s, at, line, session.AttemptTimeout); why != reasonNone {
			return why
		}
		f.add(layout.DecodeBucket(line, t.ID, f.next), t, fp)
	}
	return reasonNone
}

// add collects the bucket's slots that match fingerprint fp and moves on to the next bucket.
func (f *chainWalk) add(b layout.Bucket, t layout.Table, fp uint16) {
	f.torn = f.torn || !b.Valid
	f.incomplete = f.incomplete || (b.Valid && !b.Complete())
	for _, slot := range b.Slots {
		if slot == 0 || slot.Fingerprint() != fp || layout.ClassSize(slot.Class()) == 0 || slot.Place().Region == 0 {
			continue
		}
		f.candidates[f.n] = slot
		f.n++
	}
	next, more := t.Next(b.Chain)
	f.next, f.ended = next, !more
	// An overflow bucket link that points outside the index table indicates a torn read.
	f.torn = f.torn || (b.Chain != 0 && !more)
}

// slotBuffer returns a buffer for the slot's object, sized to its size class but not beyond the end
// of the region.
func (r *readCall) slotBuffer(s *session.Session, slot layout.Slot) ([]byte, reason) {
	at := slot.Place()
	available := r.readable(s, at)
	if available == 0 {
		return nil, whyUnreadable(s, at.Region)
	}
	n := min(uint64(layout.ClassSize(slot.Class())), available)
	if n < layout.HeaderSize {
		return nil, reasonTorn
	}
	if r.tooLarge(int(n)) {
		return nil, reasonLargeValue
	}
	return r.g.scratch(int(n)), reasonNone
}

// readable returns the number of bytes from the given address to the end of its region. It loads
// the region if this is its first use.
func (r *readCall) readable(s *session.Session, at layout.Place) uint64 {
	if s.BytesAt(at.Region, 0) == 0 && !s.RegionUnavailable(at.Region) {
		r.ensureDeadline()
		s.LoadRegion(r.ctx, at.Region)
	}
	return s.BytesAt(at.Region, at.Offset)
}

// whyUnreadable returns the reason for failing an attempt that needs an unreadable address.
func whyUnreadable(s *session.Session, region uint32) reason {
	if s.RegionUnavailable(region) {
		return reasonNoRegion
	}
	return reasonRegion
}

// attemptQuery uses a server-side lookup to read a key and complete the quorum check in one round
// trip. If ok is false, the caller must walk the index instead.
//
// An rdma.Querier executes operations in order, so the leader's control record is read after the
// lookup.
func (r *readCall) attemptQuery(rt *session.Route, info *session.ReplicaInfo) (v verdict, ok bool) {
	g, s := r.g, rt.Leader
	g.postQuery(s, info.Table, r.Options)
	g.begin(rt, layout.Place{}, nil)
	// Wait for the records first. The answer precedes the leader's, and this get may have to finish a
	// batch that others are queued behind.
	if why := r.confirm(rt, info.TableGen); why != reasonNone {
		g.abandonDirect(s)
		return r.fail(why), true
	}
	a, why := g.awaitQuery(r.ctx, s)
	switch {
	case why == reasonTooLong:
		return failed, false
	case why != reasonNone:
		return r.fail(why), true
	}
	switch a.Kind {
	case layout.AnswerFound:
		switch j := r.validate(a.Object, a.Place, 0); j {
		case live:
			r.noteObjectLocation(s, a.Place, info.TableGen)
			return present, true
		case expired:
			return absent, true
		default:
			return r.fail(j.reason()), true
		}
	case layout.AnswerAbsent:
		return absent, true
	case layout.AnswerIncomplete:
		return r.fail(reasonIncomplete), true
	case layout.AnswerBusy:
		return r.fail(reasonPending), true
	default: // the index table no longer exists
		return r.fail(reasonLayout), true
	}
}

// postQuery starts a server-side lookup of the key.
func (g *getState) postQuery(s *session.Session, t layout.Table, opts Options) {
	g.query = layout.AppendQuery(g.query[:0], t, g.reader.cluster.Namespace().Seed, g.key)
	size := max(cap(g.buf), defaultQueryResponse)
	if opts.tooLarge(size) {
		size = maxUnwantedBytes
	}
	buf := g.scratch(size)
	g.direct.Reset()
	g.reads[0] = rdma.Read{Dst: buf}
	g.direct.Reads = g.reads[:]
	g.bytes = len(buf)
	g.reader.count.queries.Add(1)
	s.Query.PostQuery(&g.direct, g.query)
}

// awaitQuery waits for the lookup. The returned object aliases the buffer chosen by postQuery.
func (g *getState) awaitQuery(ctx context.Context, s *session.Session) (layout.Answer, reason) {
	if why := g.awaitDirect(ctx, s, session.AttemptTimeout); why != reasonNone {
		return layout.Answer{}, why
	}
	buf := g.reads[0].Dst
	return layout.DecodeAnswer(buf[:min(g.reads[0].N, len(buf))]), reasonNone
}
