// Package gencache implements a cache with two generations, which approximates LRU for values of
// different sizes. Using a value copies it to the current generation. When that is full, it replaces
// the previous one.
package gencache

import "sync"

// A Cache is safe for concurrent use.
type Cache[K comparable, V any] struct {
	limit int // of one generation
	cost  func(V) int

	mu                sync.Mutex
	current, previous map[K]V
	used              int // by current
}

// New returns a Cache whose values together cost about capacity at most. If cost is nil, each costs one.
func New[K comparable, V any](capacity int, cost func(V) int) *Cache[K, V] {
	if cost == nil {
		cost = func(V) int { return 1 }
	}
	return &Cache[K, V]{limit: capacity / 2, cost: cost, current: map[K]V{}}
}

// Get returns the value of a key.
func (c *Cache[K, V]) Get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.getLocked(key)
}

// Put sets the value of a key.
func (c *Cache[K, V]) Put(key K, value V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(key, value)
}

// PutUnless is like Put, but does nothing if the key has a value for which keep returns true.
func (c *Cache[K, V]) PutUnless(key K, value V, keep func(old V) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if old, ok := c.getLocked(key); !ok || !keep(old) {
		c.putLocked(key, value)
	}
}

// Delete removes a key.
func (c *Cache[K, V]) Delete(key K) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.deleteLocked(key)
}

func (c *Cache[K, V]) getLocked(key K) (V, bool) {
	if value, ok := c.current[key]; ok {
		return value, true
	}
	value, ok := c.previous[key]
	if ok {
		c.putLocked(key, value)
	}
	return value, ok
}

func (c *Cache[K, V]) putLocked(key K, value V) {
	c.deleteLocked(key)
	if c.used >= c.limit {
		c.previous = c.current
		c.current = map[K]V{}
		c.used = 0
	}
	c.current[key] = value
	c.used += c.cost(value)
}

func (c *Cache[K, V]) deleteLocked(key K) {
	if old, ok := c.current[key]; ok {
		c.used -= c.cost(old)
	}
	delete(c.current, key)
	delete(c.previous, key)
}
