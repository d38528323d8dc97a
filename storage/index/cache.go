package index

import (
	"container/list"
	"sync"
)

// A class orders blocks by how much it helps to cache them.
type class int

const (
	// A passingLeaf belongs to a scan, or to an index that is larger than the cache. Only lookups of
	// nearby keys use it again: a shuffled epoch would hardly ever find it still cached.
	passingLeaf class = iota
	// A residentLeaf was read by a lookup in an index that fits in the cache.
	residentLeaf
	// An innerBlock saves a read for about a hundred times as many keys as a leaf.
	innerBlock
	classes
)

// Passing leaves take at most one of this many parts of a cache.
const passingShare = 32

// Cache keeps recently used blocks of any number of indexes. It grows to its limit only where that
// helps: it keeps all leaves of an index that fits, but few of a larger one. It is safe for
// concurrent use. A nil Cache holds nothing.
type Cache struct {
	limit int

	mu     sync.Mutex
	blocks map[blockID]*list.Element
	queues [classes]list.List // of cachedBlock, least recently used first
	used   [classes]int       // bytes
}

type blockID struct {
	reader uint64
	offset int64
}

type cachedBlock struct {
	id    blockID
	block *block
	class class
}

// NewCache returns a Cache that holds at most about the given number of bytes.
func NewCache(limit int) *Cache { return &Cache{limit: limit, blocks: map[blockID]*list.Element{}} }

// lookupClass returns the class of the leaves that lookups read from an index of the given size.
func (c *Cache) lookupClass(indexSize int64) class {
	if c == nil || indexSize > int64(c.limit) {
		return passingLeaf
	}
	return residentLeaf
}

func (c *Cache) get(id blockID) *block {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.blocks[id]
	if e == nil {
		return nil
	}
	cached := e.Value.(cachedBlock)
	c.queues[cached.class].MoveToBack(e)
	return cached.block
}

// add caches a block. If it is a leaf, it gets the given class.
func (c *Cache) add(id blockID, b *block, k class) {
	if c == nil {
		return
	}
	if b.level > 0 {
		k = innerBlock
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.blocks[id] != nil {
		return
	}
	c.blocks[id] = c.queues[k].PushBack(cachedBlock{id, b, k})
	c.used[k] += b.memory
	for c.used[passingLeaf] > c.limit/passingShare {
		c.evictLocked(passingLeaf)
	}
	// Passing leaves keep their share, or else a full cache would read a leaf again for every key.
	for _, victim := range [...]class{residentLeaf, innerBlock} {
		for c.used[victim] > 0 && c.used[passingLeaf]+c.used[residentLeaf]+c.used[innerBlock] > c.limit {
			c.evictLocked(victim)
		}
	}
}

func (c *Cache) evictLocked(k class) {
	queue := &c.queues[k]
	oldest := queue.Remove(queue.Front()).(cachedBlock)
	delete(c.blocks, oldest.id)
	c.used[k] -= oldest.block.memory
}
