package diskcache

import (
	"cmp"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// The unexported methods in this file require Cache.writeMu.

const (
	defaultSegmentSize = 64 << 20
	maxSegmentSize     = 2 << 30 // offsets have 32 bits
	minSegments        = 16      // keeps one eviction from emptying a small cache
	maxSegments        = 4096    // keeps a large cache from using too many file descriptors
)

// segmentSize returns the size of the segments of a namespace with the given size limit in bytes.
func segmentSize(limit int64) int64 {
	return min(max(defaultSegmentSize, limit/maxSegments), limit/minSegments, maxSegmentSize)
}

// SetQuota bounds the disk space of a namespace and evicts the excess. Zero removes the bound.
// Quotas are not stored on disk.
func (c *Cache) SetQuota(ns uint64, bytes int64) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	n := c.namespace(ns)
	n.quota = bytes
	c.enforceQuota(n, 0)
}

// Trim evicts chunks until the file system has Config.MinFree bytes free or the cache is empty.
// Call it periodically if other data grows on the same file system.
func (c *Cache) Trim() {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	_ = c.enforceMinFree(0) // a lack of space is reported later, by Put
}

// reserve makes room for the given number of bytes and returns the segment to append them to.
func (c *Cache) reserve(ns *namespace, size int64) (*segment, error) {
	limit := min(c.cfg.Capacity, cmp.Or(ns.quota, c.cfg.Capacity))
	if size > min(limit, maxSegmentSize) {
		return nil, ErrFull
	}
	c.enforceQuota(ns, size)
	c.enforceCapacity(size, 1)
	maxEntries := min(maxSegmentEntries, c.cfg.MaxEntries/minSegments)
	if s := ns.active; s != nil && s.size()+size <= segmentSize(limit) && len(s.entries) < maxEntries {
		return s, nil
	}
	// An operator may have deleted the directory to free space.
	if err := os.MkdirAll(c.cfg.Dir, 0o700); err != nil {
		return nil, err
	}
	if err := c.enforceMinFree(max(size, segmentSize(limit))); err != nil {
		return nil, err
	}
	s, err := openSegment(c.cfg.Dir, ns, c.nextSegment, os.O_CREATE|os.O_TRUNC)
	c.nextSegment++
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.segments[s.number], ns.active = s, s
	return s, nil
}

func (c *Cache) enforceQuota(ns *namespace, size int64) {
	c.evictWhile(ns, func() bool { return ns.quota > 0 && ns.size+size > ns.quota })
}

func (c *Cache) enforceCapacity(size int64, slots int) {
	c.evictWhile(nil, func() bool { return c.size+size > c.cfg.Capacity || c.slots+slots > c.cfg.MaxEntries })
}

func (c *Cache) enforceMinFree(size int64) error {
	free, err := c.freeSpace(c.cfg.Dir)
	if err != nil {
		return fmt.Errorf("check free disk space: %w", err)
	}
	// Compute the target cache size only once, because some file systems report freed space late.
	target := c.size + free - c.cfg.MinFree - size
	c.evictWhile(nil, func() bool { return c.size > target })
	if target < 0 {
		return ErrFull
	}
	return nil
}

func freeSpace(dir string) (int64, error) {
	var st unix.Statfs_t
	err := unix.Statfs(dir, &st)
	return int64(st.Bavail) * int64(st.Bsize), err
}

// evictWhile evicts segments of ns, or of any namespace if ns is nil, for as long as the given
// function returns true.
func (c *Cache) evictWhile(ns *namespace, over func() bool) {
	for over() {
		var victim *segment
		for _, s := range c.segments {
			if (ns == nil || s.ns == ns) && (victim == nil || s.priority() < victim.priority()) {
				victim = s
			}
		}
		if victim == nil {
			return
		}
		c.evictions.Add(uint64(victim.live))
		c.removeSegment(victim)
	}
}

// priority orders segments for eviction, lowest first. Segments in which fewer than a quarter of
// the chunks remain are evicted first, since nothing else reclaims their space.
func (s *segment) priority() uint64 {
	if s.live < len(s.entries)/4 {
		return 0
	}
	return s.lastUsed.Load()
}

// removeSegment deletes a segment's files. Concurrent reads of it either complete or miss.
func (c *Cache) removeSegment(s *segment) {
	c.mu.Lock()
	for slot, e := range s.entries {
		if e != (entry{}) {
			c.unlinkLocked(s, slot)
		}
	}
	c.accountLocked(s.ns, -s.size(), -len(s.entries))
	delete(c.segments, s.number)
	if s.ns.active == s {
		s.ns.active = nil
	}
	c.mu.Unlock()
	if err := s.remove(); err != nil {
		c.log.Warn("failed to remove a disk tier segment", "err", err)
	}
}
