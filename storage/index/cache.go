package index

import (
	"container/list"
	"sync"
)

// Cache keeps recently used blocks of any number of indexes. Leaves are evicted before inner
// blocks, each of which saves a read for about a hundred times as many keys. It is safe for
// concurrent use. A nil Cache holds nothing.
type Cache struct {
	limit int

	mu            sync.Mutex
	used          int
	blocks        map[blockID]*list.Element
	leaves, inner list.List // of cachedBlock, least recently used first
}

type blockID struct {
	reader uint64
	offset int64
}

type cachedBlock struct {
	id    blockID
	block *block
}

// NewCache returns a Cache that holds about the given number of bytes.
func NewCache(limit int) *Cache { return &Cache{limit: limit, blocks: map[blockID]*list.Element{}} }

func (c *Cache) queue(b *block) *list.List {
	if b.level == 0 {
		return &c.leaves
	}
	return &c.inner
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
	b := e.Value.(cachedBlock).block
	c.queue(b).MoveToBack(e)
	return b
}

func (c *Cache) add(id blockID, b *block) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.blocks[id] != nil {
		return
	}
	c.blocks[id] = c.queue(b).PushBack(cachedBlock{id, b})
	c.used += b.memory
	for c.used > c.limit {
		queue := &c.leaves
		if queue.Len() == 0 {
			queue = &c.inner
		}
		oldest := queue.Remove(queue.Front()).(cachedBlock)
		delete(c.blocks, oldest.id)
		c.used -= oldest.block.memory
	}
}
