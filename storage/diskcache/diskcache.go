// Package diskcache is the disk tier of cache namespaces: a bounded store of immutable chunks that
// can be fetched again if they are lost.
//
// Chunks are appended to segments, each of which belongs to one namespace. Nothing is synced.
// Instead, every read verifies a checksum that covers the chunk's ID and data, so whatever a crash
// or a bad disk leaves behind is at worst a miss. Opening a cache reads only the index files.
// As in memory, a chunk is followed by its block checksums, so part of it can be read and verified.
//
// Eviction removes the least recently used segment. This suits training jobs, which read a dataset
// once per epoch in random order. If the dataset does not fit, LRU over single chunks would evict
// most of them before their next read. A segment holds many chunks, so one from an earlier epoch is
// read throughout the current epoch, whereas a new one is not read until the next. New segments are
// therefore evicted first, and a stable part of the dataset stays cached.
package diskcache

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/logutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// MemoryPerEntry is the approximate number of bytes of memory that a stored chunk takes.
const MemoryPerEntry = 64

// ErrFull means that eviction cannot make room for a chunk.
var ErrFull = errors.New("disk tier is full")

// Config configures a Cache.
type Config struct {
	// Dir is created if necessary. Only one Cache may use it at a time.
	Dir string
	// Capacity bounds the total size of the files in bytes. With zero, nothing is stored.
	Capacity int64
	// MinFree is the number of bytes to leave free on the file system.
	MinFree int64
	// MaxEntries bounds the number of chunks, and thus the memory that the index uses. The default
	// is about four million.
	MaxEntries int
	// Logger receives disk errors. By default they are only counted.
	Logger *slog.Logger
}

// Usage describes the chunks of a namespace.
type Usage struct {
	Bytes   int64 // total size of the chunks
	Entries int
}

// Stats holds the current size and the cumulative counters of a Cache.
type Stats struct {
	Bytes   int64 // disk space used, including deleted chunks that are not reclaimed yet
	Entries int

	Hits, Misses uint64
	ReadBytes    uint64 // bytes that hits read from the files
	Evictions    uint64 // chunks removed to make room
	Corruptions  uint64 // chunks that were unreadable or failed their checksum
	WriteErrors  uint64
}

type namespace struct {
	id     uint64
	usage  Usage
	size   int64    // the sum of the namespace's segment sizes
	quota  int64    // limit on the namespace's size, or zero for no limit
	active *segment // receives appends; may be nil
}

// A position identifies a chunk's entry within a segment. It has no pointers, so the garbage
// collector does not have to scan Cache.index.
type position struct{ segment, slot uint32 }

// Cache stores chunks by namespace and ID. An ID is any byte string, and must never name two
// different chunks. A Cache is safe for concurrent use and retains no slice passed to it.
type Cache struct {
	cfg       Config
	log       *slog.Logger
	freeSpace func(dir string) (int64, error)

	// writeMu serializes changes and is held during their I/O. It is acquired before mu.
	writeMu     sync.Mutex
	nextSegment uint32
	closed      bool

	// Writing these fields requires both writeMu and mu; reading them requires either one. mu is
	// never held during I/O, so reads do not wait for writes.
	mu         sync.RWMutex
	index      map[uint64]position // by entry.key
	segments   map[uint32]*segment
	namespaces map[uint64]*namespace
	size       int64 // the sum of the segments' sizes
	slots      int   // entries in all segments, including deleted ones

	clock                                             atomic.Uint64 // counts accesses, for LRU eviction
	hits, misses, evictions, corruptions, writeErrors atomic.Uint64
	readBytes                                         atomic.Uint64
}

// Open opens the cache in cfg.Dir. It discards unreadable segments and evicts chunks until the
// cache is within its configured limits.
func Open(cfg Config) (*Cache, error) {
	cfg.MaxEntries = cmp.Or(cfg.MaxEntries, 4<<20)
	c := &Cache{
		cfg:        cfg,
		log:        logutil.RateLimited(cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))),
		freeSpace:  freeSpace,
		index:      map[uint64]position{},
		segments:   map[uint32]*segment{},
		namespaces: map[uint64]*namespace{},
	}
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, fmt.Errorf("open disk tier: %w", err)
	}
	files, err := os.ReadDir(cfg.Dir)
	if err != nil {
		return nil, fmt.Errorf("open disk tier: %w", err)
	}
	owners := map[uint32]uint64{}
	for _, f := range files {
		var ns uint64
		var number uint32
		if _, err := fmt.Sscanf(f.Name(), segmentName, &ns, &number); err == nil {
			owners[number] = ns
		}
	}
	// Access times are not stored on disk, so treat newer segments as more recently used.
	for _, number := range slices.Sorted(maps.Keys(owners)) {
		c.nextSegment = number + 1
		if err := c.loadSegment(c.namespace(owners[number]), number); err != nil {
			c.log.Warn("discarded an unreadable disk tier segment", "err", err)
		}
		c.enforceCapacity(0, 0)
	}
	return c, nil
}

func (c *Cache) loadSegment(ns *namespace, number uint32) error {
	s, err := openSegment(c.cfg.Dir, ns, number, 0)
	if err != nil {
		return err
	}
	if err := s.load(); err != nil {
		return errors.Join(err, s.remove())
	}
	c.segments[number] = s
	c.accountLocked(ns, s.size(), len(s.entries))
	for slot, e := range s.entries {
		if _, duplicate := c.index[e.key]; duplicate || e == (entry{}) {
			s.entries[slot] = entry{}
		} else {
			c.linkLocked(s, slot)
		}
	}
	if s.live == 0 {
		c.removeSegment(s)
	}
	return nil
}

// Close closes the segment files. Afterwards, Get reports a miss and Put returns an error.
func (c *Cache) Close() (err error) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	segments := c.segments
	c.mu.Lock()
	c.closed = true
	c.index = nil
	c.segments = nil
	c.mu.Unlock()
	for _, s := range segments {
		err = errors.Join(err, s.close())
	}
	return err
}

func hashID(ns uint64, id []byte) (key, salt uint64) {
	// The namespace is not used as a seed, because XXH3 mixes seeds weakly with short inputs.
	h := xxh3.Hash128(append(binary.LittleEndian.AppendUint64(make([]byte, 0, 128), ns), id...))
	return h.Hi, h.Lo
}

// find returns the segment, slot and entry of a stored key. The segment is nil if the key is not
// stored.
func (c *Cache) find(key uint64) (s *segment, slot int, e entry) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	pos, ok := c.index[key]
	if !ok {
		return nil, 0, entry{}
	}
	s = c.segments[pos.segment]
	return s, int(pos.slot), s.entries[pos.slot]
}

func (c *Cache) touch(s *segment) { s.lastUsed.Store(c.clock.Add(1)) }

// Contains reports whether a chunk is stored, without verifying it. It marks the chunk as recently
// used, so that warming the rest of a dataset does not evict the part that is already present.
func (c *Cache) Contains(ns uint64, id []byte) bool {
	key, _ := hashID(ns, id)
	s, _, _ := c.find(key)
	if s != nil {
		c.touch(s)
	}
	return s != nil
}

// Get reads a whole chunk into dst, which must have the chunk's length. See ReadAt.
func (c *Cache) Get(ns uint64, id, dst []byte) bool { return c.ReadAt(ns, id, len(dst), dst, 0) }

// ReadAt reads len(dst) bytes at offset off of a chunk, and reports whether it succeeded. The range
// must lie within size, the chunk's length. Only the blocks that hold the range are read and
// verified. A damaged chunk is deleted and reported as a miss. After a miss, dst is undefined.
func (c *Cache) ReadAt(ns uint64, id []byte, size int, dst []byte, off int) bool {
	key, salt := hashID(ns, id)
	s, slot, e := c.find(key)
	if s == nil || int(e.length) != size {
		c.misses.Add(1)
		return false
	}
	n, err := s.read(e, e.checksum^salt, dst, off)
	if err == nil {
		c.touch(s)
		c.hits.Add(1)
		c.readBytes.Add(uint64(n))
		return true
	}
	c.misses.Add(1)
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	// If the entry is already gone, the read failed because of a concurrent eviction or deletion,
	// not corruption.
	if c.deleteEntry(s, slot) {
		c.corruptions.Add(1)
		c.log.Warn("discarded a damaged chunk of the disk tier", "file", s.data.Name(), "offset", e.offset, "err", err)
	}
	return false
}

// Put stores a chunk, evicting others if necessary. It returns [ErrFull] or an I/O error if the
// chunk was not stored; the cache remains usable.
func (c *Cache) Put(ns uint64, id, data []byte) error {
	key, salt := hashID(ns, id)
	sums := make([]byte, layout.BlockSumsSize(len(data)))
	e := entry{key: key, checksum: layout.PutBlockSums(sums, data) ^ salt, length: uint32(len(data))}

	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	if c.closed {
		return os.ErrClosed
	}
	if s, slot, old := c.find(key); s != nil {
		if old.checksum == e.checksum && old.length == e.length {
			return nil
		}
		c.deleteEntry(s, slot) // the old entry is damaged or belongs to another ID with the same hash
	}
	s, err := c.reserve(c.namespace(ns), e.storedSize()+entrySize)
	if err == nil {
		err = c.appendChunk(s, e, data, sums)
	}
	if err != nil {
		c.writeErrors.Add(1)
		return fmt.Errorf("store chunk: %w", err)
	}
	return nil
}

// appendChunk writes a chunk, its block checksums and its index entry to segment s. The caller must
// hold writeMu.
func (c *Cache) appendChunk(s *segment, e entry, data, sums []byte) error {
	e.offset = uint32(s.dataSize)
	_, err := s.data.WriteAt(data, s.dataSize)
	if err == nil {
		_, err = s.data.WriteAt(sums, e.sumsOffset())
	}
	if err == nil {
		err = s.writeEntry(len(s.entries), e)
	}
	if err != nil {
		// The next Put starts a new segment, which also checks the free space.
		s.ns.active = nil
		_ = s.data.Truncate(s.dataSize)
		if s.live == 0 {
			c.removeSegment(s)
		}
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.entries = append(s.entries, e)
	s.dataSize += e.storedSize()
	c.accountLocked(s.ns, e.storedSize()+entrySize, 1)
	c.linkLocked(s, len(s.entries)-1)
	return nil
}

// Delete removes a chunk. Its space is reclaimed when its segment is empty or evicted.
func (c *Cache) Delete(ns uint64, id []byte) {
	key, _ := hashID(ns, id)
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	if s, slot, _ := c.find(key); s != nil {
		c.deleteEntry(s, slot)
	}
}

// deleteEntry deletes a chunk's entry and reports whether it still existed. The caller must hold
// writeMu.
func (c *Cache) deleteEntry(s *segment, slot int) bool {
	if c.closed || s.entries[slot] == (entry{}) {
		return false
	}
	c.mu.Lock()
	c.unlinkLocked(s, slot)
	c.mu.Unlock()
	if s.live == 0 {
		c.removeSegment(s)
	} else if err := s.writeEntry(slot, entry{}); err != nil {
		c.writeErrors.Add(1) // the chunk reappears after a restart, which only wastes space
	}
	return true
}

// DropNamespace removes the chunks and the quota of a namespace.
func (c *Cache) DropNamespace(ns uint64) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	for _, s := range c.segments {
		if s.ns.id == ns {
			c.removeSegment(s)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.namespaces, ns)
}

// Namespaces returns the usage of each namespace that has chunks.
func (c *Cache) Namespaces() map[uint64]Usage {
	c.mu.RLock()
	defer c.mu.RUnlock()
	usage := map[uint64]Usage{}
	for id, ns := range c.namespaces {
		if ns.usage.Entries > 0 {
			usage[id] = ns.usage
		}
	}
	return usage
}

// Stats returns the current statistics.
func (c *Cache) Stats() Stats {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return Stats{
		Bytes: c.size, Entries: len(c.index),
		Hits: c.hits.Load(), Misses: c.misses.Load(), ReadBytes: c.readBytes.Load(), Evictions: c.evictions.Load(),
		Corruptions: c.corruptions.Load(), WriteErrors: c.writeErrors.Load(),
	}
}

// namespace returns the state of a namespace, creating it if necessary. It requires writeMu.
func (c *Cache) namespace(id uint64) *namespace {
	if c.namespaces[id] == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.namespaces[id] = &namespace{id: id}
	}
	return c.namespaces[id]
}

func (c *Cache) accountLocked(ns *namespace, size int64, slots int) {
	ns.size += size
	c.size += size
	c.slots += slots
}

func (c *Cache) linkLocked(s *segment, slot int) {
	e := s.entries[slot]
	c.index[e.key] = position{s.number, uint32(slot)}
	s.live++
	s.ns.usage.Entries++
	s.ns.usage.Bytes += int64(e.length)
	c.touch(s)
}

func (c *Cache) unlinkLocked(s *segment, slot int) {
	e := s.entries[slot]
	delete(c.index, e.key)
	s.entries[slot] = entry{}
	s.live--
	s.ns.usage.Entries--
	s.ns.usage.Bytes -= int64(e.length)
}
