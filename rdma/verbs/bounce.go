package verbs

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// A device can write only to registered memory, so a READ with any other destination lands in a
// bounce block and is then copied. Each rail owns one block and borrows more from its device while
// it is busy, which keeps pinned memory nearly independent of the number of nodes.
const (
	blockBytes = 32 << 10
	// sharedBlocks is the number of blocks that a device lends.
	sharedBlocks = 64
	// slabBlocks is the number of blocks that are allocated and registered together.
	slabBlocks = 8
	// bounceAlign aligns READs within a block to cache lines, so that the device writes each word
	// of a short READ atomically.
	bounceAlign = 64
)

// A block is blockBytes of registered memory.
type block struct {
	buf      []byte
	lkey     uint32
	borrowed bool
	lastID   uint64 // ID of the last READ into the block
}

func splitBlocks(b []byte, lkey uint32) []block {
	var blocks []block
	for buf := range slices.Chunk(b, blockBytes) {
		blocks = append(blocks, block{buf: buf, lkey: lkey})
	}
	return blocks
}

// bounce allocates bounce space for one rail. READs complete in order, so space is freed in
// allocation order.
type bounce struct {
	pool     *blockPool // source of the rail's own block and of borrowed ones; nil on iWARP
	idle     []block    // the rail's own blocks that no READ uses
	busy     []block    // in allocation order
	used     int        // bytes allocated from the last busy block
	borrowed int
}

// take allocates n bytes, at most blockBytes, for the READ with the given ID. The rail may borrow
// one of the given number of equal shares of the pool. take always succeeds if no READ is in flight.
func (b *bounce) take(n int, id uint64, shares int64) (buf []byte, lkey uint32, ok bool) {
	if len(b.busy) == 0 || b.used+n > blockBytes {
		next, ok := b.nextBlock(shares)
		if !ok {
			return nil, 0, false
		}
		b.busy = append(b.busy, next)
		b.used = 0
	}
	last := &b.busy[len(b.busy)-1]
	last.lastID = id
	buf = last.buf[b.used:][:n]
	b.used += (n + bounceAlign - 1) &^ (bounceAlign - 1)
	return buf, last.lkey, true
}

func (b *bounce) nextBlock(shares int64) (block, bool) {
	if n := len(b.idle); n > 0 {
		next := b.idle[n-1]
		b.idle = b.idle[:n-1]
		return next, true
	}
	if b.pool == nil || int64(b.borrowed)*shares >= sharedBlocks {
		return block{}, false
	}
	next, ok := b.pool.lend()
	if ok {
		b.borrowed++
	}
	return next, ok
}

// free frees the space of all READs whose IDs are below done.
func (b *bounce) free(done uint64) {
	n := 0
	for ; n < len(b.busy) && b.busy[n].lastID < done; n++ {
		if b.busy[n].borrowed {
			b.pool.put(b.busy[n])
			b.borrowed--
		} else {
			b.idle = append(b.idle, b.busy[n])
		}
	}
	b.busy = slices.Delete(b.busy, 0, n)
}

// release returns all blocks to the pool. The device must no longer write to them.
func (b *bounce) release() {
	if b.pool != nil {
		for _, blk := range slices.Concat(b.idle, b.busy) {
			b.pool.put(blk)
		}
	}
	*b = bounce{}
}

// A blockPool holds the bounce blocks of one device. It grows on demand and never shrinks.
type blockPool struct {
	n  *nic
	pd *ibv.PD

	mu    sync.Mutex
	slabs []slab
	free  []block
	lent  int
	full  bool // growing has failed, so the data path no longer tries it
}

type slab struct {
	mem *rdma.Memory
	mr  *ibv.MR
}

// newBounce returns a bounce allocator that owns one block.
func (p *blockPool) newBounce() (bounce, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	own, err := p.getLocked()
	if err != nil {
		return bounce{}, err
	}
	return bounce{pool: p, idle: []block{own}}, nil
}

func (p *blockPool) lend() (block, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.lent == sharedBlocks || (p.full && len(p.free) == 0) {
		return block{}, false
	}
	b, err := p.getLocked()
	if err != nil {
		return block{}, false
	}
	b.borrowed = true
	p.lent++
	return b, true
}

func (p *blockPool) put(b block) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b.borrowed {
		p.lent--
	}
	p.free = append(p.free, block{buf: b.buf, lkey: b.lkey})
}

func (p *blockPool) getLocked() (block, error) {
	if len(p.free) == 0 {
		err := p.growLocked()
		p.full = err != nil
		if err != nil {
			return block{}, err
		}
	}
	b := p.free[len(p.free)-1]
	p.free = p.free[:len(p.free)-1]
	return b, nil
}

func (p *blockPool) growLocked() error {
	const size = slabBlocks * blockBytes
	mem, err := rdma.AllocMemory("kvd-bounce", size, rdma.MemoryOptions{})
	if err != nil {
		return fmt.Errorf("%w: verbs: allocate bounce buffer: %w", rdma.ErrExhausted, err)
	}
	populate(mem.Bytes())
	mr, err := registerRelaxed(p.pd, mem.Bytes(), ibv.AccessLocalWrite)
	if err != nil {
		return errors.Join(registrationError(err, p.n, size, len(p.slabs)+1), mem.Free())
	}
	p.slabs = append(p.slabs, slab{mem, mr})
	p.free = append(p.free, splitBlocks(mem.Bytes()[:size], mr.LKey())...)
	return nil
}

// close frees the pool's memory. All rails of the device must be destroyed.
func (p *blockPool) close() error {
	var errs []error
	for _, s := range p.slabs {
		errs = append(errs, s.mr.Close(), s.mem.Free())
	}
	return errors.Join(errs...)
}
