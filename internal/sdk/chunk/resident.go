package chunk

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	"github.com/zeebo/xxh3"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/nodehealth"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// syncReadBytes limits the bytes per batch when READs complete immediately, as with shared
	// memory, so that the data is still in the CPU's cache when it is verified.
	syncReadBytes = 64 << 10
	// maxBuckets limits the number of index buckets followed in one chain.
	maxBuckets = 256
)

// lookup is the state of a part's one-sided read.
type lookup struct {
	table  *layout.Table
	bucket uint32       // the next bucket to read
	line   []byte       // the latest bucket
	place  layout.Place // of the chunk's object, or of the part's blocks if they are in a slot
	// answer is the result that the address came from, or nil if it came from the index.
	answer *kvdv1.FetchResponse_Result

	head   []byte // the object's header and key
	sums   []byte // its block checksums; nil if pieces[0] is verified without them
	pieces [3]piece

	// late is set if the part's destination holds bytes that match their checksums, but that arrived
	// too long after the lookup to trust the address. Reading the same header after another lookup
	// proves them right, without a second transfer.
	late *lateRead
}

type lateRead struct {
	head []byte
	tier kvdv1.Tier
}

func (l *lookup) inSlot() bool { return l.answer.GetDelivery() == kvdv1.FetchResponse_DELIVERY_SLOT }

// extent returns the number of bytes from p.place on that must be readable.
func (p *part) extent() int {
	if p.inSlot() {
		start, end := layout.BlockRange(p.ChunkLen, p.Offset, p.Length)
		return end - start
	}
	return layout.StoredSize(len(p.key), p.ChunkLen)
}

// A piece is what one READ fetches: a run of whole blocks, or a part that has its own checksum.
type piece struct {
	offset int // within the chunk
	data   []byte
	direct bool // data is a slice of the part's destination
}

// An attempt reads chunks from the memory of one node with one-sided READs. It leaves alone the
// parts that it cannot find or verify.
//
// Locations are not cached, because a training epoch reads each sample only once.
type attempt struct {
	*session.Chain
	reader *Reader
	began  int64 // from Cluster.Nanos
}

// readable reports whether one-sided READs over s are likely to complete. s may be nil.
func readable(s *session.Session) bool {
	return s != nil && s.Conn != nil && !s.Ended() && s.Health.State() != nodehealth.Failed
}

// newAttempt starts an attempt, which the caller must release.
func (r *Reader) newAttempt(s *session.Session) attempt {
	return attempt{Chain: s.NewChain(), reader: r, began: r.cluster.Nanos()}
}

// run executes the pending READs and reports whether they succeeded.
func (a attempt) run(ctx context.Context) bool {
	a.reader.count.bytes.Add(uint64(a.Bytes()))
	a.Post()
	// Extend the timeout, because other batches of the same call may be queued ahead of this one.
	return a.Wait(ctx, layout.MaxFetchBytes)
}

// locate looks up all parts together, each in its index table, if any. It returns those for which it found
// a slot with a matching fingerprint.
func (a attempt) locate(ctx context.Context, parts []*part) []*part {
	walking := make([]*part, 0, len(parts))
	for _, p := range parts {
		if p.table != nil && a.Readable(ctx, p.table.Place) >= p.table.Size() {
			p.bucket = p.hash.HomeBucket(p.table.Buckets)
			walking = append(walking, p)
		}
	}
	found := make([]*part, 0, len(parts))
	for depth := 0; depth == 0 || (len(walking) > 0 && depth < maxBuckets); depth++ {
		for _, p := range walking {
			p.line = a.Add(layout.Place{Region: p.table.Place.Region, Offset: p.table.Offset(p.bucket)}, layout.BucketSize)
		}
		a.reader.count.bucketReads.Add(uint64(len(walking)))
		if !a.run(ctx) {
			return nil
		}
		next := walking[:0]
		for _, p := range walking {
			b := layout.DecodeBucket(p.line, p.table.ID, p.bucket)
			if !b.Valid {
				continue // the bucket is being written, or the index has moved
			}
			i := slices.IndexFunc(b.Slots[:], func(s layout.Slot) bool {
				return s != 0 && s.Fingerprint() == p.hash.Fingerprint()
			})
			if i >= 0 {
				p.place = b.Slots[i].Place()
				p.answer = nil
				if a.Readable(ctx, p.place) >= uint64(p.extent()) {
					found = append(found, p)
				}
			} else if bucket, ok := p.table.Next(b.Chain); ok {
				p.bucket = bucket
				next = append(next, p)
			}
		}
		walking = next
	}
	return found
}

// read fetches and verifies parts whose addresses are known.
func (a attempt) read(ctx context.Context, parts []*part) {
	for len(parts) > 0 {
		a.ResetScratch()
		n := 0
		var reads uint64
		for ; n < len(parts) && (!a.Session.Sync || a.Bytes() < syncReadBytes); n++ {
			if !a.defers(parts[n]) {
				a.addReads(parts[n])
				reads++
			}
		}
		a.reader.count.objectReads.Add(reads)
		if !a.run(ctx) {
			return
		}
		// Long after the lookup, an object's address may lie inside a value, whose writer could have
		// imitated the whole object. A slot's checksum comes from the node.
		fresh := a.reader.cluster.Nanos()-a.began < int64(session.AddressTTL)
		for _, p := range parts[:n] {
			a.verify(p, fresh)
		}
		parts = parts[n:]
	}
}

// defers reports whether a part can stay in shared memory until a caller needs it, which saves a copy.
// Unlike an object, a slot is soon reused.
func (a attempt) defers(p *part) bool {
	return p.purpose == forPrefetch && a.Session.Sync && !p.inSlot()
}

// verify completes a part if its READs have returned the right bytes.
func (a attempt) verify(p *part, fresh bool) {
	switch late := p.late; {
	case a.defers(p):
		p.deferred = true
		a.accept(p, p.answer.GetTier())
	case late != nil && !bytes.Equal(p.head, late.head):
		p.late = nil
	case late != nil:
		if fresh {
			a.accept(p, late.tier)
		}
	case p.inSlot():
		if p.verifySlot() {
			p.copyEdges()
			a.accept(p, p.answer.GetTier())
		}
	case p.verifyObject(a.reader.cluster.Namespace().Seed):
		p.copyEdges()
		if fresh {
			a.accept(p, p.answer.GetTier())
		} else {
			p.late = &lateRead{head: bytes.Clone(p.head), tier: p.answer.GetTier()}
		}
	}
}

// addReads adds the READs of a part.
func (a attempt) addReads(p *part) {
	start, end := layout.BlockRange(p.ChunkLen, p.Offset, p.Length)
	p.sums = nil
	p.pieces = [3]piece{}
	if p.inSlot() {
		p.sums = p.answer.GetBlockChecksums()
		a.addBlocks(p, p.place)
		return
	}
	headSize := layout.ObjectSize(len(p.key), 0)
	if p.late != nil {
		p.head = a.Add(p.place, headSize)
		return
	}
	if p.checksum != 0 {
		p.head = a.Add(p.place, headSize)
		p.pieces[0] = piece{offset: p.Offset, data: a.Add(advance(p.place, headSize+p.Offset), p.Length)}
		return
	}
	if innerStart, innerEnd := p.innerBlocks(); innerEnd == innerStart && end-start == p.ChunkLen {
		object := a.Add(p.place, headSize+p.ChunkLen)
		p.head = object[:headSize]
		p.pieces[0].data = object[headSize:]
		return
	}
	p.head = a.Add(p.place, headSize)
	a.addBlocks(p, advance(p.place, headSize+start))
	if p.Length < p.ChunkLen {
		p.sums = a.Add(advance(p.place, headSize+p.ChunkLen), layout.BlockSumsSize(p.ChunkLen))
	}
}

func advance(at layout.Place, bytes int) layout.Place {
	return layout.Place{Region: at.Region, Offset: at.Offset + uint64(bytes)}
}

// innerBlocks returns the range of the blocks that lie entirely within the part. It is empty if they
// are not worth a READ of their own.
func (p *part) innerBlocks() (start, end int) {
	start, end = layout.BlockRange(p.ChunkLen, p.Offset, p.Length)
	if start < p.Offset {
		start += layout.BlockSize
	}
	if partEnd := p.Offset + p.Length; partEnd < end {
		end = partEnd - partEnd%layout.BlockSize
	}
	if end-start < session.MinDirectRead {
		return 0, 0
	}
	return start, end
}

// addBlocks adds the READs of a part's blocks, the first of which is at the given address. The inner
// blocks go straight to its destination. Those at its edges go to scratch memory, because only whole
// blocks can be verified.
func (a attempt) addBlocks(p *part, at layout.Place) {
	start, end := layout.BlockRange(p.ChunkLen, p.Offset, p.Length)
	innerStart, innerEnd := p.innerBlocks()
	if innerStart == innerEnd {
		p.pieces[0] = piece{offset: start, data: a.Add(at, end-start)}
		return
	}
	inner := p.dst[innerStart-p.Offset : innerEnd-p.Offset]
	a.AddInto(advance(at, innerStart-start), inner, true)
	p.pieces[0] = piece{offset: innerStart, data: inner, direct: true}
	p.pieces[1] = piece{offset: start, data: a.Add(at, innerStart-start)}
	p.pieces[2] = piece{offset: innerEnd, data: a.Add(advance(at, innerEnd-start), end-innerEnd)}
}

// verifyObject reports whether the bytes that were read belong to the live object of the part's chunk.
func (p *part) verifyObject(seed uint64) bool {
	h, _ := layout.PeekHeader(p.head)
	if h.State != layout.StateLive || h.ValueLen != p.ChunkLen || string(p.head[layout.HeaderSize:]) != string(p.key) {
		return false
	}
	if p.checksum != 0 {
		return xxh3.Hash(p.pieces[0].data) == p.checksum
	}
	if p.sums == nil {
		return layout.VerifyObject(p.head, p.pieces[0].data, seed, p.place)
	}
	return p.verifyPieces() && layout.VerifyBlockSums(p.head, p.sums, seed, p.place)
}

// verifySlot reports whether the bytes that were read match the checksums in the node's answer.
func (p *part) verifySlot() bool {
	if data := p.pieces[0].data; len(data) == p.ChunkLen {
		if p.answer.Hash != nil {
			return xxh3.Hash(data) == p.answer.GetHash()
		}
		return layout.ValueSum(data) == p.answer.GetChecksum()
	}
	return p.verifyPieces() && layout.SumOfBlockSums(p.sums) == p.answer.GetChecksum()
}

func (p *part) verifyPieces() bool {
	for _, pc := range p.pieces {
		if !layout.VerifyBlocks(p.sums, pc.data, pc.offset) {
			return false
		}
	}
	return true
}

// copyEdges copies the pieces that were read into scratch memory to the part's destination.
func (p *part) copyEdges() {
	for _, pc := range p.pieces {
		if !pc.direct && len(pc.data) > 0 {
			from := max(pc.offset, p.Offset)
			copy(p.dst[from-p.Offset:], pc.data[from-pc.offset:])
		}
	}
}

// accept completes a verified part. tier is where the node has found it, if the node was asked.
func (a attempt) accept(p *part, tier kvdv1.Tier) {
	p.Err = nil
	p.late = nil
	tier = cmp.Or(tier, kvdv1.Tier_TIER_MEMORY)
	if p.purpose != forDeferredCopy {
		a.Session.NoteBytes(tier, p.valueBytes())
	}
	if tier != kvdv1.Tier_TIER_MEMORY {
		p.complete(tier)
		a.reader.count.addTier(tier)
		return
	}
	p.tier = kvdv1.Tier_TIER_MEMORY
	p.source = fromNodeMemory
	if a.Session.Sync && p.answer == nil {
		p.source = fromSharedMemory
	}
	if p.purpose != forDeferredCopy {
		a.reader.count.resident.Add(1)
		a.Session.NoteHit(p.hash.Tag(p.shard))
	}
}

// valueBytes returns what a part adds to the statistics, which leave out listings.
func (p *part) valueBytes() int {
	if layout.IsIndexKey(p.valueKey) {
		return 0
	}
	return p.Length
}
