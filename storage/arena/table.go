package arena

import (
	"bytes"
	"time"

	"github.com/kvd-io/kvd/storage/layout"
)

const (
	bucketsPerPage = pageSize / layout.BucketSize
	// One in overflowShare buckets is reserved for overflow. These run out at a load factor of
	// about 0.7, so a large table usually grows before it reaches maxLoad.
	overflowShare = 8
	// maxLoad is the maximum load factor, as a percentage of the slots in home buckets.
	maxLoad = 80
	// maxChain limits the buckets per chain, because each costs a reader one round trip.
	maxChain = 6
	// maxTablePages is the size of the largest table whose overflow buckets a chain link can name:
	// 8 GiB, or over 500 million keys. Further keys replace others, as they do when memory is full.
	maxTablePages = layout.MaxOverflow * overflowShare / bucketsPerPage
)

// table is the writer's view of an index. The namespace lock guards it, except while Shard.frozen
// is set.
type table struct {
	layout.Table
	region *region
	page   int
	pages  int
	mem    []byte

	entries      int
	overflowUsed uint32

	publishedAt    time.Time
	initialEntries int // number of entries when the table was published
}

// slotRef identifies a slot by its bucket and its position in the bucket.
type slotRef struct {
	bucket uint32
	i      int
}

// newTable initializes an empty table, with valid bucket headers, in a run of pages.
func newTable(id uint64, c *region, page, pages int) *table {
	total := uint32(pages * bucketsPerPage)
	overflow := total / overflowShare
	t := &table{region: c, page: page, pages: pages, mem: c.span(page, pages)}
	t.Table = layout.Table{
		ID:       id,
		Place:    layout.Place{Region: c.id, Offset: uint64(page) << pageShift},
		Buckets:  total - overflow,
		Overflow: overflow,
	}
	clear(t.mem)
	var none [layout.SlotsPerBucket]layout.Slot
	for i := range total {
		layout.StoreWord(t.mem, t.at(i, 0), layout.BucketHeader(id, i, 0, 0, &none))
	}
	return t
}

// at returns the offset in t.mem of a word in a bucket.
func (t *table) at(bucket uint32, word int) uint64 {
	return uint64(bucket)*layout.BucketSize + 8*uint64(word)
}

func (t *table) slot(r slotRef) layout.Slot {
	return layout.Slot(layout.LoadWord(t.mem, t.at(r.bucket, 1+r.i)))
}

func (t *table) storeSlot(r slotRef, s layout.Slot) {
	layout.StoreWord(t.mem, t.at(r.bucket, 1+r.i), uint64(s))
}

// header returns a bucket's flags and chain link.
func (t *table) header(bucket uint32) (flags uint8, chain uint32) {
	w := layout.LoadWord(t.mem, t.at(bucket, 0))
	return uint8(w >> 56), uint32(w>>32) & layout.MaxChain
}

func (t *table) storeHeader(bucket uint32, flags uint8, chain uint32) {
	var slots [layout.SlotsPerBucket]layout.Slot
	for i := range slots {
		slots[i] = t.slot(slotRef{bucket, i})
	}
	layout.StoreWord(t.mem, t.at(bucket, 0), layout.BucketHeader(t.ID, bucket, flags, chain, &slots))
}

// updateChecksum recomputes a bucket's checksum.
func (t *table) updateChecksum(bucket uint32) {
	flags, chain := t.header(bucket)
	t.storeHeader(bucket, flags, chain)
}

// incomplete reports whether any bucket in the chain is marked incomplete.
func (t *table) incomplete(home uint32) bool {
	for bucket, ok := home, true; ok; bucket, ok = t.next(bucket) {
		if flags, _ := t.header(bucket); flags&layout.BucketIncomplete != 0 {
			return true
		}
	}
	return false
}

// full reports whether the table should grow before the next insert.
func (t *table) full() bool {
	return t.entries*100 >= int(t.Buckets)*layout.SlotsPerBucket*maxLoad
}

// find returns the key's slot and block, regardless of the object's state.
func (t *table) find(n *Namespace, h layout.KeyHash, key []byte) (slotRef, block, bool) {
	fp := h.Fingerprint()
	bucket := h.HomeBucket(t.Buckets)
	for {
		for i := range layout.SlotsPerBucket {
			r := slotRef{bucket, i}
			s := t.slot(r)
			if s == 0 || s.Fingerprint() != fp {
				continue
			}
			if b := n.blockLocked(s.Place()); bytes.Equal(b.key(), key) {
				return r, b, true
			}
		}
		next, ok := t.next(bucket)
		if !ok {
			return slotRef{}, block{}, false
		}
		bucket = next
	}
}

// findPlace returns the slot that points to the given address, searching the bucket chain for key
// hash h.
func (t *table) findPlace(h layout.KeyHash, at layout.Place) (slotRef, bool) {
	bucket := h.HomeBucket(t.Buckets)
	for {
		for i := range layout.SlotsPerBucket {
			r := slotRef{bucket, i}
			if s := t.slot(r); s != 0 && s.Place() == at {
				return r, true
			}
		}
		next, ok := t.next(bucket)
		if !ok {
			return slotRef{}, false
		}
		bucket = next
	}
}

func (t *table) next(bucket uint32) (uint32, bool) {
	_, chain := t.header(bucket)
	return t.Next(chain)
}

// freeSlot returns an empty slot in the chain that starts at the given home bucket, extending the
// chain if necessary and possible.
//
// Overflow buckets are linked while empty and never unlinked, so a reader that misses the link
// still sees a consistent chain.
func (t *table) freeSlot(home uint32) (slotRef, bool) {
	bucket := home
	for length := 1; ; length++ {
		for i := range layout.SlotsPerBucket {
			if r := (slotRef{bucket, i}); t.slot(r) == 0 {
				return r, true
			}
		}
		next, ok := t.next(bucket)
		if ok {
			bucket = next
			continue
		}
		if t.overflowUsed == t.Overflow || length >= maxChain {
			return slotRef{}, false
		}
		t.overflowUsed++
		flags, _ := t.header(bucket)
		t.storeHeader(bucket, flags, t.overflowUsed)
		return slotRef{t.Buckets + t.overflowUsed - 1, 0}, true
	}
}

// slots calls f for every non-empty slot in the table.
func (t *table) slots(f func(r slotRef, s layout.Slot) bool) {
	for bucket := range t.Buckets + t.overflowUsed {
		for i := range layout.SlotsPerBucket {
			r := slotRef{bucket, i}
			if s := t.slot(r); s != 0 && !f(r, s) {
				return
			}
		}
	}
}
