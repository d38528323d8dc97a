package client

import (
	"context"
	"errors"
	"sync"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// maxRoundKeys and maxRoundBytes limit one round of a GetMany.
	maxRoundKeys  = 256
	maxRoundBytes = 8 << 20
	// maxSingleGets limits the concurrency of GetMany's fallback to individual gets.
	maxSingleGets = 8
)

// GetMany reads several keys and returns their results in the same order. It batches the READs to
// each node and shares one confirmation among the keys of a shard.
//
// The result is not a snapshot; the consistency guarantee applies to each key separately. Shared
// confirmations are cheap, so GetMany tries the leader first even for Session and Stale reads.
func (c *Client) GetMany(ctx context.Context, keys [][]byte, opts ...ReadOption) []Result {
	return c.getMany(ctx, keys, nil, nil, opts)
}

// getMany implements GetMany and its variants. At most one of bufs and pack is set.
func (c *Client) getMany(ctx context.Context, keys [][]byte, bufs []*Buffer, pack *packer, opts []ReadOption) []Result {
	if c.Origin() != "" {
		return c.getManyCached(ctx, keys, bufs, pack, opts)
	}
	results, left := c.getBatched(ctx, keys, bufs, pack, opts)
	c.getIndividually(ctx, keys, bufs, pack, results, left, opts)
	return results
}

// getBatched reads keys in rounds and returns the indexes of those that must be read individually. In
// a cache namespace, a manifest is returned as a *chunked error.
func (c *Client) getBatched(ctx context.Context, keys [][]byte, bufs []*Buffer, pack *packer, opts []ReadOption) ([]Result, []int) {
	consistency, lag := c.readOptions(opts)
	results := make([]Result, len(keys))
	dups := duplicateBuffers(bufs)
	for i := range dups {
		results[i].Err = errBufferInUse
	}
	var left []int // indexes of keys to read individually
	for from := 0; from < len(keys); {
		if ctx.Err() != nil {
			c.failRemaining(ctx, results, left, from)
			return results, nil
		}
		m := multiGet{c: c, ctx: ctx, consistency: consistency, lag: lag, keys: keys, bufs: bufs, pack: pack, results: results}
		if c.cfg.Transport == TransportGRPC || !c.cluster().oneSided {
			if results[from].Err == nil {
				m.left = append(m.left, from)
			}
			from++
		} else {
			from = m.collect(from)
			m.readBuckets()
			m.readObjects()
		}
		left = append(left, m.left...)
	}
	return results, left
}

// failRemaining sets the context's error on the results listed in left and on results[from:].
func (c *Client) failRemaining(ctx context.Context, results []Result, left []int, from int) {
	err := c.abortError(ctx, "get", "not started", nil)
	for i := from; i < len(results); i++ {
		left = append(left, i)
	}
	for _, i := range left {
		results[i].Err = err
	}
}

// getIndividually reads the keys that batching did not resolve.
func (c *Client) getIndividually(
	ctx context.Context, keys [][]byte, bufs []*Buffer, pack *packer, results []Result, left []int, opts []ReadOption,
) {
	work := make(chan int, len(left))
	for _, i := range left {
		work <- i
	}
	close(work)
	// Once a get times out, fail the shard's remaining keys immediately. Otherwise each would wait
	// for a full CallTimeout.
	var down sync.Map
	var wg sync.WaitGroup
	for range min(maxSingleGets, len(left)) {
		wg.Go(func() {
			for i := range work {
				_, sh := c.cluster().hashKey(keys[i])
				if err, is := down.Load(sh.id); is && c.checkKey(keys[i]) == nil {
					results[i].Err = err.(error)
					continue
				}
				switch {
				case pack != nil:
					results[i] = pack.get(ctx, c, keys[i], opts)
				case len(bufs) > 0 && bufs[i] != nil:
					results[i].Value, results[i].Err = bufs[i].GetInto(ctx, keys[i], opts...)
				default:
					results[i].Value, results[i].Err = c.GetInto(ctx, keys[i], nil, opts...)
				}
				if err := results[i].Err; errors.Is(err, ErrUnavailable) && errors.Is(err, context.DeadlineExceeded) {
					down.Store(sh.id, err)
				}
			}
		})
	}
	wg.Wait()
}

// multiGet is one round of a GetMany.
type multiGet struct {
	c           *Client
	ctx         context.Context
	consistency Consistency
	lag         lagBound
	keys        [][]byte
	bufs        []*Buffer // nil, or one per key
	pack        *packer   // nil unless the values share a region
	results     []Result

	items []multiGetItem
	left  []int // indexes of keys to read individually
}

// multiGetItem is the state of one key in a round.
type multiGetItem struct {
	index int
	r     readCall
	rt    *route
	info  *replicaInfo
	at    layout.Place
	size  int // bytes to read; zero if only an absence needs confirming
	gen   uint64
	ver   uint64 // cached version, or zero
	cold  bool   // the location must be looked up
}

// collect fills the round from keys[from:] and returns the index at which the next round starts.
func (m *multiGet) collect(from int) (next int) {
	bytes := 0
	for i := from; i < len(m.keys); i++ {
		if len(m.items) == maxRoundKeys || bytes > maxRoundBytes {
			return i
		}
		if m.results[i].Err != nil {
			continue
		}
		if err := m.c.checkKey(m.keys[i]); err != nil {
			m.results[i].Err = err
			continue
		}
		it := multiGetItem{index: i, r: readCall{c: m.c, ctx: m.ctx, key: m.keys[i], consistency: m.consistency, lag: m.lag}}
		usable := false
		if len(m.bufs) > 0 && m.bufs[i] != nil {
			var err error
			if usable, err = m.bufs[i].begin(); err != nil {
				m.results[i].Err = err
				continue
			}
			it.r.buf = m.bufs[i]
		}
		it.r.g = m.c.acquire(m.keys[i])
		if usable {
			it.r.g.sink = it.r.buf
		}
		if !m.locate(&it) {
			m.fallBack(&it)
			continue
		}
		bytes += it.size
		m.items = append(m.items, it)
	}
	return len(m.keys)
}

// locate resolves the key's route and cached location. It returns false if the key cannot be
// batched.
func (m *multiGet) locate(it *multiGetItem) bool {
	g := it.r.g
	rt := g.sh.route.Load()
	if rt == nil || rt.leader.ended.Load() {
		rt = m.c.refreshRoute(m.ctx, g.sh, rt)
	}
	if rt == nil || rt.leader.conn == nil || len(rt.voters) == 0 || rt.leader.stalled.Load() > 0 {
		return false
	}
	if !it.r.caughtUp(rt.leader) && (it.r.readRecord(rt.leader) != reasonNone || !it.r.caughtUp(rt.leader)) {
		return false
	}
	it.rt = rt
	loc, ok := m.c.cache.Get(g.hash, rt.leader.epoch)
	if ok && rt.leader.bytesAt(loc.Place.Region, loc.Place.Offset) >= uint64(loc.Length) {
		m.c.count.cacheHits.Add(1)
		it.at, it.size, it.gen, it.ver = loc.Place, int(loc.Length), loc.Gen, loc.Version
		return true
	}
	m.c.count.cacheMisses.Add(1)
	it.info = rt.leader.replicas[g.sh.id].info.Load()
	if it.info == nil || it.info.table.ID == 0 {
		return false
	}
	it.cold, it.gen = true, it.info.tableGen
	return true
}

// fallBack removes the key from the round so that it is read individually.
func (m *multiGet) fallBack(it *multiGetItem) {
	it.r.g.release()
	it.r.g = nil
	m.left = append(m.left, it.index)
}

// readBuckets locates uncached keys by reading their home buckets, in one batch per node.
func (m *multiGet) readBuckets() {
	bySession := make(map[*session][]*multiGetItem)
	for i := range m.items {
		if it := &m.items[i]; it.cold {
			bySession[it.rt.leader] = append(bySession[it.rt.leader], it)
		}
	}
	batches := make(map[*session]*bucketBatch, len(bySession))
	for s, items := range bySession {
		if b := m.postBuckets(s, items); b != nil {
			batches[s] = b
		}
	}
	for s, b := range batches {
		ok := b.batch.Wait(m.ctx, attemptTimeout) && b.batch.Err() == nil
		switch {
		case !b.batch.Completed():
			m.c.tasks.Go(func() { s.drainAbandonedBatch(&b.batch, len(b.items)*layout.BucketSize) })
		case b.batch.Err() != nil:
			s.readFailed(b.batch.Err())
		}
		for _, it := range b.items {
			if ok && m.resolveBucket(s, it, b.lines[it]) {
				it.cold = false
			}
		}
	}
	m.keep(func(it *multiGetItem) bool { return !it.cold })
}

// bucketBatch is a batch of bucket READs. It is not pooled, so its memory stays valid if it is
// abandoned while in flight.
type bucketBatch struct {
	batch rdma.Batch
	items []*multiGetItem
	lines map[*multiGetItem][]byte
}

func (m *multiGet) postBuckets(s *session, items []*multiGetItem) *bucketBatch {
	b := &bucketBatch{lines: make(map[*multiGetItem][]byte, len(items))}
	buf := make([]byte, len(items)*layout.BucketSize)
	b.batch.Reset()
	for _, it := range items {
		t := it.info.table
		at := t.Offset(it.r.g.hash.HomeBucket(t.Buckets))
		if s.bytesAt(t.Place.Region, at) < layout.BucketSize {
			continue
		}
		line := buf[len(b.items)*layout.BucketSize:][:layout.BucketSize]
		b.lines[it] = line
		b.items = append(b.items, it)
		b.batch.Reads = append(b.batch.Reads, rdma.Read{Region: rdma.RegionID(t.Place.Region), Offset: at, Dst: line})
	}
	if len(b.items) == 0 {
		return nil
	}
	m.c.count.bucketReads.Add(uint64(len(b.items)))
	s.conn.Post(&b.batch)
	return b
}

// resolveBucket finds the key's location, or its absence, in the home bucket. It returns false if
// that bucket alone is inconclusive.
func (m *multiGet) resolveBucket(s *session, it *multiGetItem, line []byte) bool {
	t := it.info.table
	g := it.r.g
	var f chainWalk
	f.add(layout.DecodeBucket(line, t.ID, g.hash.HomeBucket(t.Buckets)), t, g.hash.Fingerprint())
	switch {
	case f.n == 0:
		return f.ended && f.absence() == reasonNone
	case f.n > 1:
		return false
	}
	slot := f.candidates[0]
	it.at = slot.Place()
	it.size = int(min(uint64(layout.ClassSize(slot.Class())), s.bytesAt(it.at.Region, it.at.Offset)))
	return it.size >= layout.HeaderSize
}

// keep calls fallBack for the items that do not satisfy good.
func (m *multiGet) keep(good func(it *multiGetItem) bool) {
	kept := m.items[:0]
	for i := range m.items {
		if it := m.items[i]; good(&it) {
			kept = append(kept, it)
		} else {
			m.fallBack(&it)
		}
	}
	m.items = kept
}

// readObjects reads and validates all objects and control records, in one batch per node.
func (m *multiGet) readObjects() {
	requests := make(map[*session][]*readRequest)
	for i := range m.items {
		it := &m.items[i]
		for _, req := range it.prepare() {
			requests[req.s] = append(requests[req.s], req)
		}
	}
	for s, list := range requests {
		m.c.scheduler.add(&s.queue, nil, list...)
	}
	for i := range m.items {
		it := &m.items[i]
		if !m.complete(it) {
			m.fallBack(it)
			continue
		}
		it.r.g.release()
	}
}

// prepare builds the key's requests without submitting them.
func (it *multiGetItem) prepare() []*readRequest {
	g := it.r.g
	g.requests[0].slot, g.requests[0].voter, g.requests[0].leader = it.rt.slot, it.rt.self, true
	g.requests[0].at, g.requests[0].dst = it.at, nil
	if it.size > 0 {
		g.requests[0].dst = g.objectBuffer(it.size)
	}
	g.requests[0].s = it.rt.leader
	g.n = 1
	for expected := it.rt.self; !it.rt.quorum.reached(expected); {
		bit, s, slot := g.bestVoter(it.rt)
		if bit == 0 {
			break
		}
		req := &g.requests[g.n]
		g.n++
		req.s, req.slot, req.voter, req.leader, req.dst = s, slot, bit, false, nil
		expected |= bit
	}
	list := make([]*readRequest, g.n)
	for i := range list {
		req := &g.requests[i]
		req.noWatch, req.late = true, false
		g.refs.Add(1)
		req.state.Store(requestWaiting)
		list[i] = req
	}
	return list
}

// complete waits for the key's requests and stores its result. It returns false if the key must be
// retried.
func (m *multiGet) complete(it *multiGetItem) bool {
	r, s := &it.r, it.rt.leader
	if r.confirm(it.rt, it.gen) != reasonNone {
		return false
	}
	res := &m.results[it.index]
	if it.size == 0 {
		r.confirmedAbsent(it.rt)
		r.countGet(s)
		res.Err = ErrNotFound
		return true
	}
	switch r.validate(r.g.requests[0].dst, it.at, it.ver) {
	case live:
		if it.ver == 0 {
			r.cacheObject(s, it.at, it.gen)
		}
		if r.object.Flags&layout.FlagManifest != 0 && m.c.Origin() == "" {
			return false
		}
		if m.pack == nil {
			res.Value, res.Err = r.accept(s)
			return true
		}
		*res = m.pack.fill(len(r.object.Value), func(dst []byte) (Value, error) {
			r.dst = dst
			return r.accept(s)
		})
		return true
	case expired:
		r.confirmedAbsent(it.rt)
		r.countGet(s)
		res.Err = ErrNotFound
		return true
	}
	return false
}
