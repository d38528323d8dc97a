package arena

import (
	"container/list"
	"math/bits"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	fullSlabPages  = 16 // 64 KiB
	largeSlabPages = 64 // for classes above largeBlock
	largeBlock     = 8 << 10
)

// slab is a run of pages divided into equal blocks, each holding at most one object. Classes above
// layout.MaxSlabClass have one block per slab. The only metadata outside registered memory is an
// in-use bit, an access time and a partial hash per block. The namespace lock guards all fields.
type slab struct {
	region *region
	class  layout.Class
	size   int // block size in bytes
	page   int
	pages  int
	blocks int

	used     int      // number of allocated blocks
	frees    uint64   // number of blocks ever freed
	inUse    []uint64 // bitmap of allocated blocks
	accessed []uint32 // Arena.accesses at each object's last read or write
	hint     int      // all words of inUse before this index are full
	hashes   []uint32 // high 32 bits of KeyHash.Hi, to rehash without reading objects

	index    int  // position in pool.slabs
	partial  int  // position in pool.partial, or -1
	draining bool // the slab is being reclaimed; do not allocate from it
}

// block identifies one block of a slab.
type block struct {
	slab *slab
	i    int
}

func (b block) offset() uint64 { return uint64(b.slab.page)<<pageShift + uint64(b.i*b.slab.size) }

func (b block) place() layout.Place {
	return layout.Place{Region: b.slab.region.id, Offset: b.offset()}
}

func (b block) bytes() []byte {
	off := b.offset()
	return b.slab.region.bytes[off:][:b.slab.size:b.slab.size]
}

func (b block) state() layout.State { return layout.LoadState(b.bytes()) }

func (b block) header() layout.HeaderInfo {
	h, _ := layout.PeekHeader(b.bytes())
	return h
}

// key returns the object's key, which is valid until the block is freed.
func (b block) key() []byte {
	raw := b.bytes()
	h, _ := layout.PeekHeader(raw)
	return raw[layout.HeaderSize:][:h.KeyLen:h.KeyLen]
}

// pool holds a namespace's slabs of one size class.
type pool struct {
	class   layout.Class
	slabs   []*slab
	partial []*slab // slabs that have a free block and are not draining
	blocks  int
	pages   int
	copies  list.List // of block, oldest first; see Shard.AdmitCopy

	next int // cached result of slabPages, or 0
}

// slabPages returns the size of the pool's next slab. Larger pools get larger slabs, so a size
// class with one object costs only about a page. The size is also chosen to waste little space
// after the last block.
func (p *pool) slabPages() int {
	if p.next == 0 {
		p.next = p.nextSlabPages()
	}
	return p.next
}

func (p *pool) nextSlabPages() int {
	size := layout.ClassSize(p.class)
	if p.class > layout.MaxSlabClass {
		return (size + pageSize - 1) >> pageShift
	}
	limit := fullSlabPages
	if size > largeBlock {
		limit = largeSlabPages
	}
	minPages := max(min(limit, p.pages), (size+pageSize-1)>>pageShift)
	best, bestWaste := minPages, 1.0
	for n := minPages; n <= limit; n++ {
		waste := float64(n<<pageShift%size) / float64(n<<pageShift)
		if waste <= 1.0/32 {
			return n
		}
		if waste < bestWaste {
			best, bestWaste = n, waste
		}
	}
	return best
}

func newSlab(c layout.Class, pages int) *slab {
	s := &slab{class: c, size: layout.ClassSize(c), pages: pages, partial: -1}
	s.blocks = 1
	if c <= layout.MaxSlabClass {
		s.blocks = pages << pageShift / s.size
	}
	words := (s.blocks + 63) / 64
	s.inUse = make([]uint64, words)
	s.hashes = make([]uint32, s.blocks)
	s.accessed = make([]uint32, s.blocks)
	if rest := s.blocks % 64; rest != 0 {
		s.inUse[words-1] = ^uint64(0) << rest // bits past the last block are never free
	}
	return s
}

// clear resets the state word of every block. It establishes the invariant that a free block never
// appears live.
func (s *slab) clear() {
	for i := range s.blocks {
		layout.StoreWord(block{s, i}.bytes(), 0, 0)
	}
}

// alloc allocates a block. The slab must not be full.
func (s *slab) alloc() block {
	for ; ; s.hint++ {
		if free := ^s.inUse[s.hint]; free != 0 {
			i := bits.TrailingZeros64(free)
			s.inUse[s.hint] |= 1 << i
			s.used++
			return block{s, s.hint*64 + i}
		}
	}
}

func (s *slab) holds(i int) bool { return i < s.blocks && s.inUse[i/64]>>(i%64)&1 != 0 }

func (p *pool) add(s *slab) {
	s.index = len(p.slabs)
	p.slabs = append(p.slabs, s)
	p.blocks += s.blocks
	p.pages += s.pages
	p.next = 0
	p.setPartial(s)
}

func (p *pool) remove(s *slab) {
	last := p.slabs[len(p.slabs)-1]
	p.slabs[s.index], last.index = last, s.index
	p.slabs[len(p.slabs)-1] = nil
	p.slabs = p.slabs[:len(p.slabs)-1]
	p.blocks -= s.blocks
	p.pages -= s.pages
	p.next = 0
	p.clearPartial(s)
}

func (p *pool) setPartial(s *slab) {
	if s.partial < 0 && !s.draining && s.used < s.blocks {
		s.partial = len(p.partial)
		p.partial = append(p.partial, s)
	}
}

func (p *pool) clearPartial(s *slab) {
	if s.partial < 0 {
		return
	}
	last := p.partial[len(p.partial)-1]
	p.partial[s.partial], last.partial = last, s.partial
	p.partial[len(p.partial)-1] = nil
	p.partial = p.partial[:len(p.partial)-1]
	s.partial = -1
}

// alloc allocates a block from an existing slab, if one has space.
func (p *pool) alloc() (block, bool) {
	if len(p.partial) == 0 {
		return block{}, false
	}
	s := p.partial[len(p.partial)-1]
	b := s.alloc()
	if s.used == s.blocks {
		p.clearPartial(s)
	}
	return b, true
}

// free makes b available for immediate reuse within its class.
func (p *pool) free(b block) {
	s := b.slab
	s.inUse[b.i/64] &^= 1 << (b.i % 64)
	s.used--
	s.frees++
	s.hint = min(s.hint, b.i/64)
	p.setPartial(s)
}
