package read

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// GetMany copies values from shared memory with one goroutine per bytesPerCopier bytes.
const (
	bytesPerCopier = 2 << 20
	maxCopiers     = 4
)

// A round makes one attempt to read a set of keys. Each step posts one READ chain per node:
//
//  1. The buckets of keys whose locations are not known, once per level of the bucket chains.
//  2. The headers of large objects, which give the exact size of their destinations.
//  3. Small objects and large values, followed by the control records.
//
// The protocol is that of a single get: routes are chosen before the first READ, and a node's
// control records are read after its buckets and objects. One quorum check covers all keys of a
// shard.
type round struct {
	*multiGet
	items  []roundItem
	shards []roundShard // never reallocated during a round
	byID   []*roundShard
	nodes  []*roundNode
	voters []roundVoter
}

var rounds = sync.Pool{New: func() any { return &round{shards: make([]roundShard, 0, maxRoundKeys)} }}

type roundNode struct {
	*session.Chain
	records recordSet
	gets    uint64
}

// roundShard records which replica serves one shard's keys in a batch of GetMany.
type roundShard struct {
	*session.Shard
	node   *roundNode // nil if the keys cannot be batched
	slot   uint32
	info   *session.ReplicaInfo
	rt     *session.Route // nil if the read needs no quorum
	voters []roundVoter

	// invalid is why the replica's memory proves nothing, or reasonNone. round.confirm sets it, gen
	// and applied from the control records, unless the round had no replica to read.
	invalid reason
	gen     uint64
	applied uint64
}

// whyUnanswered returns a cause that may have kept the round from reading any key of the shard, or
// reasonNone.
func (sh *roundShard) whyUnanswered() reason {
	switch {
	case sh.invalid != reasonNone:
		return sh.invalid
	case sh.info.Table.ID == 0:
		return reasonNoTable
	case sh.gen != sh.info.TableGen:
		return reasonLayout
	}
	return reasonNone
}

type roundVoter struct {
	node *roundNode
	slot uint32
	bit  uint8
}

type itemState uint8

const (
	itemFailed   itemState = iota // this round cannot read the key
	itemWalking                   // the index lookup continues at roundItem.bucket
	itemAbsent                    // not in the index
	itemLocated                   // roundItem.at and roundItem.size are set
	itemSized                     // the header is read and space for the value is reserved
	itemVerified                  // the value is in its reserved space and passed its checksum
)

type roundItem struct {
	index int // position in keys and results
	sh    *roundShard
	hash  layout.KeyHash
	state itemState
	why   reason // why the index lookup failed, if it did

	bucket     uint32
	incomplete bool // the buckets read so far may not list all keys

	at      layout.Place
	size    int
	gen     uint64
	version uint64 // from the known locations, or zero
	raw     []byte // the result of the latest READ
}

// runRound reads the keys with the given indexes, of which there are at most maxRoundKeys.
func (m *multiGet) runRound(indexes []int) {
	r := rounds.Get().(*round)
	defer r.release()
	r.multiGet = m
	if n := int(m.cluster.Namespace().Shards) + 1; len(r.byID) < n {
		r.byID = make([]*roundShard, n)
	}
	for _, i := range indexes {
		r.add(i)
	}
	r.readBuckets()
	r.readHeaders()
	r.readObjects()
	r.confirm()
	var confirmed uint64
	for i := range r.items {
		it := &r.items[i]
		if r.complete(it) {
			it.sh.node.gets++
			if it.sh.rt != nil {
				confirmed++
			}
		} else {
			r.giveUp(it)
		}
	}
	m.count.confirmed.Add(confirmed)
}

func (r *round) release() {
	for _, n := range r.nodes {
		r.count.gets[r.Consistency][n.Session.Via].Add(n.gets)
		n.Release()
	}
	for i := range r.shards {
		r.byID[r.shards[i].ID] = nil
	}
	*r = round{
		items:  emptied(r.items),
		shards: emptied(r.shards),
		byID:   r.byID,
		nodes:  emptied(r.nodes),
		voters: emptied(r.voters),
	}
	rounds.Put(r)
}

func emptied[T any](s []T) []T {
	clear(s)
	return s[:0]
}

func (r *round) node(s *session.Session) *roundNode {
	if i := slices.IndexFunc(r.nodes, func(n *roundNode) bool { return n.Session == s }); i >= 0 {
		return r.nodes[i]
	}
	n := &roundNode{Chain: s.NewChain()}
	r.nodes = append(r.nodes, n)
	return n
}

// exchange runs the pending READs on all nodes concurrently.
func (r *round) exchange() {
	for _, n := range r.nodes {
		n.Post()
	}
	for _, n := range r.nodes {
		n.Wait(r.ctx, 0)
	}
}

// add adds a key to the round, with its known location if there is one.
func (r *round) add(index int) {
	hash, shard := r.cluster.Namespace().HashKey(r.keys[index])
	sh := r.byID[shard.ID]
	if sh == nil {
		r.shards = append(r.shards, roundShard{Shard: shard})
		sh = &r.shards[len(r.shards)-1]
		r.byID[shard.ID] = sh
		if r.needsLeader(shard) || !r.useNearest(sh) {
			sh.invalid = r.useLeader(sh)
		}
	}
	r.items = append(r.items, roundItem{})
	it := &r.items[len(r.items)-1]
	it.index = index
	it.sh = sh
	it.hash = hash
	if sh.node == nil {
		return
	}
	s := sh.node.Session
	// Skip the known locations for shared memory, where reading the node's index is just as fast.
	if !s.Sync {
		loc, ok := r.locations.Get(hash, s.Incarnation)
		if ok && loc.Gen >= sh.info.TableGen && s.BytesAt(loc.Place.Region, loc.Place.Offset) >= uint64(loc.Length) {
			r.count.locationHits.Add(1)
			it.state = itemLocated
			it.at = loc.Place
			it.size = int(loc.Length)
			it.gen = loc.Gen
			it.version = loc.Version
			return
		}
		r.count.locationMisses.Add(1)
	}
	if t := &sh.info.Table; t.ID != 0 {
		it.state = itemWalking
		it.gen = sh.info.TableGen
		it.bucket = hash.HomeBucket(t.Buckets)
	}
}

// useReplica assigns the shard's keys to the node of session s, provided that its replica is
// readable.
func (r *round) useReplica(sh *roundShard, s *session.Session) bool {
	p := s.Replica(sh.ID)
	slot, ok := s.SlotOn(sh.ID)
	if !ok || s.Health.State() == nodehealth.Failed {
		return false
	}
	sh.node = r.node(s)
	sh.slot = slot
	sh.info = p.Info()
	sh.node.records.add(slot)
	return true
}

func (r *round) useNearest(sh *roundShard) bool {
	near := r.cluster.Routes.Nearest(sh.Shard, r.began)
	return len(near) > 0 && near[0].Health.State() == nodehealth.Healthy && r.useReplica(sh, near[0])
}

// useLeader selects the leader and enough other voters for the quorum check. It returns reasonNone,
// or why it cannot.
func (r *round) useLeader(sh *roundShard) reason {
	rt := sh.Route()
	if rt == nil || rt.Leader.Ended() {
		return reasonNoRoute
	}
	if why := whyUnusable(rt); why != reasonNone {
		return why
	}
	if !r.useReplica(sh, rt.Leader) {
		return reasonNoRoute
	}
	first := len(r.voters)
	for asked := rt.Self; !rt.Quorum.Reached(asked); {
		bit, s, slot := r.bestVoter(sh.ID, rt, asked)
		if bit == 0 {
			break
		}
		n := r.node(s)
		n.records.add(slot)
		r.voters = append(r.voters, roundVoter{n, slot, bit})
		asked |= bit
	}
	sh.rt, sh.voters = rt, r.voters[first:]
	return reasonNone
}

// readBuckets looks up all keys in the index together, reading one bucket per key in each step.
func (r *round) readBuckets() {
	for range maxWalk {
		var reads uint64
		for i := range r.items {
			it := &r.items[i]
			if it.state != itemWalking {
				continue
			}
			n, t := it.sh.node, &it.sh.info.Table
			at := layout.Place{Region: t.Place.Region, Offset: t.Offset(it.bucket)}
			if n.Readable(r.ctx, at) < layout.BucketSize {
				it.state = itemFailed
				it.why = whyUnreadable(n.Session, at.Region)
				continue
			}
			it.raw = n.Add(at, layout.BucketSize)
			reads++
		}
		if reads == 0 {
			return
		}
		r.count.bucketReads.Add(reads)
		r.exchange()
		for i := range r.items {
			if it := &r.items[i]; it.state == itemWalking {
				it.state = it.followBucket(r.ctx)
			}
		}
	}
}

func (it *roundItem) followBucket(ctx context.Context) itemState {
	n, t := it.sh.node, &it.sh.info.Table
	if n.Failed() {
		return itemFailed
	}
	f := chainWalk{incomplete: it.incomplete}
	f.add(layout.DecodeBucket(it.raw, t.ID, it.bucket), *t, it.hash.Fingerprint())
	switch slot := f.candidates[0]; {
	case f.torn:
	case f.n > 0:
		it.at = slot.Place()
		it.size = int(min(uint64(layout.ClassSize(slot.Class())), n.Readable(ctx, it.at)))
		if it.size >= layout.HeaderSize {
			return itemLocated
		}
		it.why = whyUnreadable(n.Session, it.at.Region)
	case !f.ended:
		it.bucket, it.incomplete = f.next, f.incomplete
		return itemWalking
	case f.absence() == reasonNone:
		return itemAbsent
	default:
		it.why = f.absence()
	}
	return itemFailed
}

// split reports whether the item's header and value need separate READs.
func (it *roundItem) split() bool {
	return it.state == itemLocated && it.size >= session.MinDirectRead
}

// readHeaders reads the object headers of large values to learn their sizes, and reserves space for
// the values.
func (r *round) readHeaders() {
	for i := range r.items {
		if it := &r.items[i]; it.split() {
			it.raw = it.sh.node.Add(it.at, layout.ObjectSize(len(r.keys[it.index]), 0))
		}
	}
	r.exchange()
	for i := range r.items {
		it := &r.items[i]
		if !it.split() || it.sh.node.Failed() {
			continue
		}
		// The checksum cannot be verified until the value arrives. If anything in the header is
		// unexpected, or the value does not fit, fall back to reading the whole object at once.
		h, _ := layout.PeekHeader(it.raw)
		if h.State != layout.StateLive || h.Flags&layout.FlagManifest != 0 || h.AttributesLen != 0 || h.ValueLen < 0 ||
			h.ValueLen > it.size-len(it.raw) || string(it.raw[layout.HeaderSize:]) != string(r.keys[it.index]) {
			continue
		}
		var res Result
		if r.pack.Reserve(&res, int64(h.ValueLen)) {
			it.state = itemSized
			r.results[it.index] = res
		}
	}
}

// readObjects queues the object READs. They are posted later, by round.confirm.
func (r *round) readObjects() {
	var reads uint64
	scratch, local := 0, 0
	for i := range r.items {
		it := &r.items[i]
		switch n := it.sh.node; {
		case it.state == itemSized && n.Session.Sync:
			local += it.size
		case it.state == itemSized:
			r.addValue(it, n.Chain)
		case it.state != itemLocated:
			continue
		case scratch < maxRoundBytes:
			it.raw = n.Add(it.at, it.size)
			scratch += it.size
		default:
			it.state = itemFailed
			continue
		}
		reads++
	}
	r.count.objectReads.Add(reads)
	if local > 0 {
		r.copyValues(min(1+local/bytesPerCopier, maxCopiers, runtime.GOMAXPROCS(0)))
	}
}

func (r *round) addValue(it *roundItem, chain *session.Chain) {
	at := layout.Place{Region: it.at.Region, Offset: it.at.Offset + uint64(len(it.raw))}
	chain.AddInto(at, r.results[it.index].Data, r.pack != nil)
}

// copyValues reads the large values that are on synchronous (shared memory) connections, and
// verifies each while it is in the CPU's cache. It uses several goroutines, because one core cannot
// saturate the memory bus.
func (r *round) copyValues(copiers int) {
	var next atomic.Int32
	work := func() {
		for i := int(next.Add(1)); i <= len(r.items); i = int(next.Add(1)) {
			it := &r.items[i-1]
			if it.state != itemSized || !it.sh.node.Session.Sync {
				continue
			}
			chain := it.sh.node.Session.NewChain()
			r.addValue(it, chain)
			it.state = itemFailed
			chain.Post()
			if chain.Wait(r.ctx, 0) {
				r.verify(it)
			}
			chain.Release()
		}
	}
	var wg sync.WaitGroup
	for range copiers - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}

func (r *round) verify(it *roundItem) {
	if layout.VerifyObject(it.raw, r.results[it.index].Data, r.cluster.Namespace().Seed, it.at) {
		it.state = itemVerified
	}
}

// confirm posts the queued object READs, followed by READs of the control records. The records
// determine, for each shard, whether its results may be returned.
func (r *round) confirm() {
	for _, n := range r.nodes {
		n.records.raw = n.Alloc(n.records.plan())
		for _, p := range n.records.spans {
			read := n.records.read(p)
			n.AddInto(layout.Place{Offset: read.Offset}, read.Dst, false) // region 0 holds control records
		}
		r.count.recordReads.Add(uint64(len(n.records.spans)))
	}
	r.exchange()
	var confirmations uint64
	for i := range r.shards {
		sh := &r.shards[i]
		if sh.node == nil {
			continue
		}
		var rec layout.Record
		if !sh.node.record(sh.ID, sh.slot, &rec) {
			sh.invalid = reasonIdentity
			if sh.node.Failed() {
				sh.invalid = reasonConn
			}
			continue
		}
		sh.gen = rec.LayoutGen
		sh.applied = rec.Applied
		if sh.gen != sh.info.TableGen {
			sh.node.Session.RefreshTableAsync(sh.Shard)
		}
		sh.invalid = sh.check(&rec)
		if sh.rt != nil {
			confirmations++
		}
	}
	r.count.confirmations.Add(confirmations)
}

// check validates the replica's control record and, for a leader, those of the voters.
func (sh *roundShard) check(rec *layout.Record) reason {
	if sh.rt == nil {
		if rec.Applied == 0 {
			return reasonEmpty
		}
		return reasonNone
	}
	why := checkRecord(sh.rt, rec, sh.rt.Term, true)
	if why == reasonNone && !sh.quorumAgrees() {
		return reasonVoters
	}
	return why
}

func (sh *roundShard) quorumAgrees() bool {
	agreed := sh.rt.Self
	for _, v := range sh.voters {
		var rec layout.Record
		if v.node.record(sh.ID, v.slot, &rec) && checkRecord(sh.rt, &rec, sh.rt.Term, false) == reasonNone {
			agreed |= v.bit
		}
	}
	return termConfirmed(sh.rt, agreed)
}

// record decodes the control record in the given slot into rec and reports whether it describes the
// node's replica of the shard.
func (n *roundNode) record(shard, slot uint32, rec *layout.Record) bool {
	if n.Failed() {
		return false
	}
	*rec = n.records.record(slot)
	if !n.Session.Identifies(rec, shard) || rec.Term == layout.RetiredTerm {
		return false
	}
	n.Session.Replica(shard).Observe(rec, 0)
	return true
}

// complete stores the result for the item's key. It returns false if this round produced no valid
// result for the key.
func (r *round) complete(it *roundItem) bool {
	if it.sh.invalid != reasonNone || !addressesValid(it.gen, it.sh.gen) {
		return false
	}
	if it.state == itemSized {
		r.verify(it)
	}
	// Without a quorum check, a linearizable read may return a value only if it is immutable.
	onlyImmutable := it.sh.rt == nil && r.Consistency == Linearizable
	var o layout.Object
	switch it.state {
	case itemAbsent:
		return !onlyImmutable && r.notFound(it)
	case itemVerified:
		h, _ := layout.PeekHeader(it.raw)
		o = h.Object(it.raw[layout.HeaderSize:], r.results[it.index].Data)
	case itemLocated:
		if o.Decode(it.raw, r.cluster.Namespace().Seed, it.at) != layout.Valid {
			return false
		}
	default:
		return false
	}
	status := r.objectStatus(&o, r.keys[it.index], it.version)
	if status == expired && it.sh.rt != nil {
		return r.notFound(it)
	}
	if status != live || (onlyImmutable && o.Flags&layout.FlagImmutable == 0) {
		return false
	}
	r.accept(it, &o)
	return true
}

// notFound handles a key that does not exist.
func (r *round) notFound(it *roundItem) bool {
	it.sh.node.Session.NoteKeyRead(it.hash.Tag(it.sh.ID), false, it.sh.applied)
	r.pack.Cancel(&r.results[it.index])
	r.results[it.index].Err = kvd.ErrNotFound
	return true
}

// accept makes a validated object the item's result.
func (r *round) accept(it *roundItem, o *layout.Object) {
	s, res := it.sh.node.Session, &r.results[it.index]
	s.NoteBytes(kvdv1.Tier_TIER_MEMORY, r.valueBytes(o))
	s.NoteHit(it.hash.Tag(it.sh.ID))
	s.NoteKeyRead(it.hash.Tag(it.sh.ID), true, it.sh.applied)
	if it.version == 0 && !s.Sync {
		r.locations.Put(it.hash, s.Incarnation, location{
			Place:   it.at,
			Length:  uint32(o.Size()),
			Version: o.Version,
			Gen:     it.gen,
		})
	}
	res.Err = res.describe(o, r.Options)
	if res.Err != nil || res.Manifest != nil || it.state == itemVerified {
		return
	}
	r.pack.Copy(res, o.Value)
}

// giveUp undoes what the round has done for a key that it could not read, and passes the key on.
func (r *round) giveUp(it *roundItem) {
	r.pack.Cancel(&r.results[it.index])
	r.results[it.index] = Result{}
	if it.sh.invalid == reasonNone && it.version != 0 {
		r.locations.Remove(it.hash, it.sh.node.Session.Incarnation, location{Version: it.version, Gen: it.gen})
	}
	r.reschedule(it)
}
