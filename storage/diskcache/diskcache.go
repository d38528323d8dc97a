// Package diskcache is the disk tier of cache namespaces: a bounded store of immutable chunks that
// can be fetched again if they are lost. docs/design/chunks.md explains which chunks stay cached.
//
// A Cache spreads chunks over drives. On each drive, one goroutine takes chunks from a bounded
// queue and appends them to segments (write.go, segment.go), and makes room by evicting segments
// (evict.go). An index in memory locates the chunks (index.go). Reads and writes bypass the page
// cache where the file system allows it.
//
// This package is not public: it may change in any release.
//
// # Invariants
//
//  1. Nothing is synced. A chunk is stored with its identity and checksums, so whatever a crash or
//     a bad drive leaves behind is at worst a miss.
//  2. A segment holds chunks of one namespace, so a read that is rounded outward to whole blocks
//     returns no data of another.
//  3. File system calls cannot be canceled, so none is made on a caller's goroutine or with a lock
//     held. A drive that stalls or fails is taken out of use until it passes a probe (watchdog.go).
//  4. A chunk is discarded only on evidence of damage (isDamage). After any other error it stays on
//     its drive, because refilling a large cache takes days.
//
// # Rejected alternatives
//
// An index on the drive would need no memory, but every hit would take two reads, and every miss
// would depend on a drive that may hang. Writing from the caller's buffer would save a copy, but a
// hung drive would then hold registered memory. Punching holes would free single chunks without
// copying the rest of a segment, but it fragments files and leaves their number unbounded.
package diskcache

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/zeebo/xxh3"
	"golang.org/x/sync/semaphore"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/storage/layout"
)

// MemoryPerEntry is the approximate number of bytes of memory that a stored chunk takes.
const MemoryPerEntry = 23

// DescriptorsPerDrive is the most file descriptors that a drive uses beyond Config.MaxOpenFiles: one
// for each batch of reads, and one for the writer.
const DescriptorsPerDrive = maxBatches + 1

// driveTimeout is the longest that Open, Close and reads wait for a drive.
const driveTimeout = time.Second

var (
	// ErrFull means that eviction cannot make room for a chunk.
	ErrFull = errors.New("disk tier is full")
	// ErrNoDrive means that the drive for a chunk is out of use, or that all are.
	ErrNoDrive = errors.New("cache drive is out of use")
)

// Config configures a Cache.
type Config struct {
	// Dirs holds one directory per drive. They are created if necessary. Only one Cache may use a
	// directory at a time.
	Dirs []string
	// FS defaults to the operating system's file system.
	FS vfs.FS
	// Capacity returns the bound on the size of a directory's files, given the size of its volume.
	// Both are in bytes.
	Capacity func(volume int64) int64
	// MinFree is the number of bytes to leave free on each volume.
	MinFree int64
	// Reserved, if set, returns further bytes to leave free, which others are about to write.
	Reserved func() int64
	// MaxEntries bounds the number of chunks, and thus the memory that the index uses. The default
	// is about four million.
	MaxEntries int
	// MaxOpenFiles bounds the number of segments whose data files stay open. The others are opened
	// for each read, which is slower. The default is 4096. See also DescriptorsPerDrive.
	MaxOpenFiles int
	// QueueBytes bounds the total size of the chunks that wait to be written, except that each
	// drive accepts one chunk of any size. The default is 64 MiB.
	QueueBytes int
	// Owned returns a function that reports whether clients ask this node for the chunks with a
	// placement, of which only the high 32 bits of Lo are set. Other chunks are duplicates, and are
	// evicted first. By default there are none.
	Owned func() func(placement layout.KeyHash) bool
	// Logger receives faults of drives. By default they are only counted.
	Logger *slog.Logger
}

// A Key identifies a chunk.
type Key struct {
	Namespace uint32
	// ID must never name two different chunks of a namespace.
	ID layout.CacheKey
	// Placement and Index are the same for all versions of the chunk. Index tells apart the chunks
	// that share a placement.
	Placement layout.KeyHash
	Index     int64
	// Size is the chunk's length in bytes, at most layout.ChunkSize.
	Size int
}

// An identity is a hash of a Key that is long enough to be unique.
type identity [16]byte

// hashedKey is a Key with the hashes that are derived from it.
type hashedKey struct {
	Key
	identity    identity
	fingerprint fingerprint
}

func (k Key) hash() hashedKey {
	var b [8 + len(k.ID)]byte
	binary.LittleEndian.PutUint32(b[0:], k.Namespace)
	binary.LittleEndian.PutUint32(b[4:], uint32(k.Size))
	copy(b[8:], k.ID[:])
	h := xxh3.Hash128(b[:])
	return hashedKey{Key: k, identity: h.Bytes(), fingerprint: makeFingerprint(k.Placement, k.Index, h.Lo)}
}

// Usage describes the chunks of a namespace.
type Usage struct {
	Bytes   int64 // disk space of the chunks, including their checksums
	Entries int
}

// Stats holds the current size and the cumulative counters of a Cache.
type Stats struct {
	Bytes   int64 // disk space used, including deleted chunks that are not reclaimed yet
	Entries int

	ReadBytes      uint64 // bytes that reads took from the drives
	Evictions      uint64 // chunks removed to make room
	Corruptions    uint64 // chunks that were unreadable or failed their checksum
	AbandonedReads uint64 // reads that missed because their drive did not answer in time
	DeclinedWrites uint64 // chunks not stored because all stored chunks were in use
	DroppedWrites  uint64 // chunks not stored because a queue was full or a drive was out of use
}

// shared is the state that the drives of a Cache have in common.
type shared struct {
	cfg       Config
	start     time.Time
	stop      chan struct{}       // closed by Close
	capacity  atomic.Int64        // of all drives
	loads     atomic.Uint64       // see Cache.Loads
	openFiles *semaphore.Weighted // enforces Config.MaxOpenFiles

	readBytes, evictions, corruptions, abandonedReads, declinedWrites, droppedWrites atomic.Uint64
}

func newShared(cfg Config) *shared {
	cfg.FS = cmp.Or(cfg.FS, fsutil.Private)
	cfg.MaxEntries = cmp.Or(cfg.MaxEntries, 4<<20)
	cfg.MaxOpenFiles = cmp.Or(cfg.MaxOpenFiles, preferredSegments)
	cfg.QueueBytes = cmp.Or(cfg.QueueBytes, 64<<20)
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	return &shared{
		cfg:       cfg,
		start:     time.Now(),
		stop:      make(chan struct{}),
		openFiles: semaphore.NewWeighted(int64(cfg.MaxOpenFiles)),
	}
}

// Cache stores chunks. It is safe for concurrent use.
type Cache struct {
	*shared
	drives    []*drive
	closeOnce sync.Once
}

// Open opens a cache. It waits briefly for the drives to load their indexes, and lets those that
// need longer continue in the background. Drives reports the ones that cannot be used.
func Open(cfg Config) *Cache {
	c := &Cache{shared: newShared(cfg)}
	for _, dir := range cfg.Dirs {
		d := newDrive(c.shared, dir)
		c.drives = append(c.drives, d)
		go d.runWriter()
		go d.runWatchdog()
	}
	c.await(func(d *drive) <-chan struct{} { return d.opened })
	return c
}

// AwaitLoaded waits until each drive has loaded its index, or has failed to. It returns an error only if ctx is done
// first.
func (c *Cache) AwaitLoaded(ctx context.Context) error {
	for _, d := range c.drives {
		select {
		case <-d.opened:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// Close writes the queued chunks and closes the files. It abandons drives that are out of use or do
// not finish promptly. Afterwards, reads miss and nothing is stored.
func (c *Cache) Close() {
	c.closeOnce.Do(func() { close(c.stop) })
	c.await(func(d *drive) <-chan struct{} { return d.closed })
}

// await waits for an event on each drive that is in use, for at most driveTimeout.
func (c *Cache) await(event func(*drive) <-chan struct{}) {
	timeout := time.NewTimer(driveTimeout)
	defer timeout.Stop()
	for _, d := range c.drives {
		if d.fault.Load() != nil {
			continue
		}
		select {
		case <-event(d):
		case <-timeout.C:
			return
		}
	}
}

// find returns the place of a chunk and marks the chunk as recently used. It searches all drives,
// so chunks remain reachable when the set of drives changes.
func (c *Cache) find(k *hashedKey, toRead bool) (place, bool) {
	for _, d := range c.drives {
		if p, ok := d.find(k, toRead); ok {
			return p, true
		}
	}
	return place{}, false
}

// choose returns the drive for a new chunk, or nil if none is in use. It uses weighted rendezvous
// hashing, so drives fill in proportion to their capacity and versions of a chunk share a drive.
func (c *Cache) choose(k *hashedKey) *drive { return chooseAmong(c.drives, k) }

func chooseAmong(drives []*drive, k *hashedKey) (chosen *drive) {
	h := layout.KeyHash{Lo: mix(k.fingerprint.lineage())}
	best := 0.0
	for _, d := range drives {
		capacity := d.capacity.Load()
		score := h.Score(d.seed, uint64(capacity))
		if score > best && capacity > 0 && d.fault.Load() == nil {
			chosen = d
			best = score
		}
	}
	return chosen
}

// Contains reports whether a chunk is stored or queued, without any I/O. It marks the chunk as
// recently used, so that warming the rest of a dataset does not evict the part that is present.
func (c *Cache) Contains(k Key) bool {
	h := k.hash()
	_, ok := c.find(&h, false)
	return ok
}

// ContainsAnyVersion reports whether the cache probably has some version of a chunk. It ignores
// the key's ID and size, misses writes that are still queued, and does no I/O.
func (c *Cache) ContainsAnyVersion(k Key) bool {
	h := k.hash()
	return slices.ContainsFunc(c.drives, func(d *drive) bool { return d.containsAnyVersion(&h) })
}

// Put offers the cache a chunk that a read did not find. It copies data and returns without waiting
// for a drive. The chunk is not stored if its drive's queue is full, or if storing it would evict
// chunks that are still in use. Put returns false if it knows that already.
func (c *Cache) Put(k Key, data []byte) bool {
	h := k.hash()
	if _, ok := c.find(&h, false); ok {
		return true
	}
	d := c.choose(&h)
	if d == nil {
		c.droppedWrites.Add(1)
		return false
	}
	return d.put(&h, data)
}

// An Eviction says which chunks that are in use a write may evict if there is no other room.
type Eviction int

// Each Eviction allows what the previous one does.
const (
	evictFair Eviction = iota // those of a namespace with more than its fair share
	EvictOwn                  // those of the write's namespace
	EvictAny                  // any that the fair share of another namespace does not protect
)

// Store stores a chunk and waits until it is written. It returns [ErrFull], [ErrNoDrive] or ctx's
// error if the chunk may not be stored. It does not retain data.
func (c *Cache) Store(ctx context.Context, k Key, data []byte, evicts Eviction) error {
	h := k.hash()
	p, ok := c.find(&h, false)
	if ok && p.queued == nil {
		return nil
	}
	d := p.drive
	if !ok {
		d = c.choose(&h)
	}
	if d == nil {
		return ErrNoDrive
	}
	return d.store(ctx, &h, data, evicts)
}

// Flush waits until the chunks that are queued have been written, declined or dropped with their drive. It returns
// an error only if ctx is done first.
func (c *Cache) Flush(ctx context.Context) error {
	for _, d := range c.drives {
		d.mu.Lock()
		writes := slices.Collect(maps.Values(d.queue.writes))
		d.mu.Unlock()
		for _, w := range writes {
			select {
			case <-w.done:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return nil
}

// Release makes a chunk one of the first to be evicted, until it is next used.
func (c *Cache) Release(k Key) {
	h := k.hash()
	for _, d := range c.drives {
		d.release(&h)
	}
}

// Delete removes a chunk. Its space is reclaimed when the drive needs it.
func (c *Cache) Delete(k Key) {
	h := k.hash()
	for _, d := range c.drives {
		d.delete(&h)
	}
}

// DropNamespace removes the chunks and the quota of a namespace in the background.
func (c *Cache) DropNamespace(id uint32) {
	for _, d := range c.drives {
		d.updateNamespace(id, func(ns *namespace) { ns.dropped = true })
	}
}

// NamespaceIDs returns the namespaces of which the cache has chunks, a quota or statistics.
func (c *Cache) NamespaceIDs() (ids []uint32) {
	for _, d := range c.drives {
		d.mu.Lock()
		ids = slices.AppendSeq(ids, maps.Keys(d.namespaces))
		d.mu.Unlock()
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// SetQuota bounds the disk space of a namespace, and evicts the excess in the background. Zero
// removes the bound. Quotas are not stored on disk.
func (c *Cache) SetQuota(id uint32, bytes int64) {
	for _, d := range c.drives {
		d.updateNamespace(id, func(ns *namespace) { ns.quota = bytes })
	}
}

// Namespaces returns the usage of each namespace that has chunks.
func (c *Cache) Namespaces() map[uint32]Usage {
	usage := map[uint32]Usage{}
	for _, d := range c.drives {
		d.mu.Lock()
		for id, ns := range d.namespaces {
			if ns.usage.Entries > 0 {
				usage[id] = Usage{usage[id].Bytes + ns.usage.Bytes, usage[id].Entries + ns.usage.Entries}
			}
		}
		d.mu.Unlock()
	}
	return usage
}

// DriveStatus describes one drive.
type DriveStatus struct {
	Dir      string
	Capacity int64  // bytes; zero until the size of the volume is known
	Bytes    int64  // disk space used
	Fault    *Fault // nil if the drive is in use
}

// Drives returns the status of the drives, in the order of Config.Dirs.
func (c *Cache) Drives() []DriveStatus {
	var drives []DriveStatus
	for _, d := range c.drives {
		d.mu.Lock()
		drives = append(drives,
			DriveStatus{Dir: d.dir, Capacity: d.capacity.Load(), Bytes: d.index.size, Fault: d.fault.Load()})
		d.mu.Unlock()
	}
	return drives
}

// Stats returns the current statistics.
func (c *Cache) Stats() Stats {
	s := Stats{
		ReadBytes:      c.readBytes.Load(),
		Evictions:      c.evictions.Load(),
		Corruptions:    c.corruptions.Load(),
		AbandonedReads: c.abandonedReads.Load(),
		DeclinedWrites: c.declinedWrites.Load(),
		DroppedWrites:  c.droppedWrites.Load(),
	}
	for _, d := range c.Drives() {
		s.Bytes += d.Bytes
	}
	for _, u := range c.Namespaces() {
		s.Entries += u.Entries
	}
	return s
}
